package feed

import (
	"bytes"
	"cmp"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// Scan searches the store for the earliest versions in a span that lie in the interval [from, end),
// up to about maxBytes of them. The store is ordered by key, so Scan visits every key of the span,
// except in blocks that a storage.VersionFilter skips. It ends early if the rest of the revision
// `from.At` fills the page.
func Scan(r storage.Reader, span base.Span, from, end Position, maxBytes int) (page Page, err error) {
	s, before := selection{end: end, maxBytes: maxBytes}, base.Span{}
	if span.ContainsKey(from.Key) && !bytes.Equal(from.Key, span.Start) {
		before, span.Start = base.Span{Start: span.Start, End: from.Key}, from.Key
	}
	if err = s.scan(r, span, from); err == nil && before.End != nil && s.end.At > from.At {
		err = s.scan(r, before, from)
	}
	s.trim()
	page = Page{Versions: make([]Position, len(s.found)), End: s.end, scanned: true}
	for i := range s.found {
		page.Versions[i] = s.found[i].Position
	}
	return page, err
}

func (s *selection) scan(r storage.Reader, span base.Span, from Position) (err error) {
	var it storage.Iterator
	lower, upper := keys.FamilySpan(keys.FamilyVersion, span)
	if filter, ok := r.(storage.VersionFilter); ok {
		it, err = filter.NewVersionIter(lower, upper, from.At, s.end.At)
	} else {
		it, err = r.NewIter(lower, upper)
	}
	if err != nil {
		return err
	}
	defer func() { err = cmp.Or(err, it.Close()) }()
	var seek, key []byte
	walked := 0 // versions of `key` that the scan has visited
	for ok := it.First(); ok; {
		p, err := positionOf(it.Key())
		switch {
		case err != nil:
			return err
		case !(Position{from.At, p.Key}).Before(s.end): // no version of this or a later key fits
			return nil
		case p.Before(from): // the key's remaining versions are older still
			ok = it.NextPrefix()
		case p.At > s.end.At:
			seek = keys.AppendVersion(seek[:0], p.Key, s.end.At)
			ok = it.SeekGE(seek)
		default:
			if !bytes.Equal(p.Key, key) {
				key, walked = append(key[:0], p.Key...), 0
			}
			if walked++; walked > maxNewestFirst {
				ok, err = s.addOldestFirst(it, from, Position{p.At, key})
			} else {
				err = s.add(it, p)
				ok = it.Next()
			}
			if err != nil {
				return err
			}
		}
	}
	return it.Error()
}

// maxNewestFirst is the number of versions of a key that a scan visits in the store's order.
const maxNewestFirst = 4

// addOldestFirst adds the versions of one key up to `newest`, and moves the iterator past them. The
// store has the newest version first, so in its order every page would read a key's whole history.
func (s *selection) addOldestFirst(it storage.Iterator, from, newest Position) (ok bool, err error) {
	older := keys.AppendVersion(nil, newest.Key, max(from.At, 1)-1)
	for ok = it.SeekLT(older); ok; ok = it.Prev() {
		p, err := positionOf(it.Key())
		if err != nil {
			return false, err
		}
		if p.At > newest.At || !bytes.Equal(p.Key, newest.Key) || !p.Before(s.end) {
			break
		}
		if !p.Before(from) {
			if err := s.add(it, p); err != nil {
				return false, err
			}
		}
	}
	if err := it.Error(); err != nil {
		return false, err
	}
	return it.SeekGE(older), nil
}

// positionOf decodes the physical key of a version. The result may share memory with that key.
func positionOf(physicalKey []byte) (p Position, err error) {
	_, key, suffix, err := keys.Decode(physicalKey)
	if err == nil {
		p.At, err = keys.VersionTimestamp(suffix)
	}
	if err != nil {
		return p, fault.Wrap(fault.Corrupt, err, "cannot decode the key of an MVCC version")
	}
	p.Key = key
	return p, nil
}

// selection keeps the earliest versions that a scan has found, in at most twice maxBytes.
type selection struct {
	found           []sized
	end             Position // versions from this position on have been discarded
	bytes, maxBytes int
}

type sized struct {
	Position
	bytes int
}

// add selects the version at which the iterator stands, unless it lies beyond the page.
func (s *selection) add(it storage.Iterator, p Position) error {
	if !p.Before(s.end) {
		return nil
	}
	value, err := it.Value()
	if err != nil {
		return err
	}
	p.Key = bytes.Clone(p.Key)
	v := sized{p, versionOverhead + len(p.Key) + len(value)}
	s.found = append(s.found, v)
	if s.bytes += v.bytes; s.bytes > 2*s.maxBytes {
		s.trim()
	}
	return nil
}

// trim sorts the versions, and discards those that follow the first maxBytes.
func (s *selection) trim() {
	slices.SortFunc(s.found, func(a, b sized) int { return a.Compare(b.Position) })
	s.bytes = 0
	for i, v := range s.found {
		if s.bytes >= s.maxBytes {
			s.found, s.end = s.found[:i], v.Position
			return
		}
		s.bytes += v.bytes
	}
}
