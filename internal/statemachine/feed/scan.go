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
	page = Page{Versions: make([]Position, len(s.found)), End: s.end}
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
	var seek []byte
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
			if p.Before(s.end) {
				value, err := it.Value()
				if err != nil {
					return err
				}
				s.add(p, len(value))
			}
			ok = it.Next()
		}
	}
	return it.Error()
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

func (s *selection) add(p Position, valueBytes int) {
	p.Key = bytes.Clone(p.Key)
	v := sized{p, versionOverhead + len(p.Key) + valueBytes}
	s.found = append(s.found, v)
	if s.bytes += v.bytes; s.bytes > 2*s.maxBytes {
		s.trim()
	}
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
