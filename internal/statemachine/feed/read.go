package feed

import (
	"bytes"
	"cmp"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// Read loads the changes of a page, and returns the position at which the next page starts. It
// stops once the changes amount to maxBytes. It skips the versions that change nothing: those that
// only record a request ID (K10), and the tombstones of keys that did not exist.
func Read(r storage.Reader, page Page, withPrev bool, maxBytes int) (changes []Change, next Position, err error) {
	size, l := 0, loader{reader: r}
	if page.scanned && len(page.Versions) > 0 {
		if err := l.open(page.Versions, withPrev); err != nil {
			return nil, next, err
		}
		defer func() { err = cmp.Or(err, l.it.Close()) }()
	}
	for i, p := range page.Versions {
		if size >= maxBytes {
			return changes, p, nil
		}
		kv, err := l.version(p)
		if err != nil {
			return nil, next, err
		}
		if kv != nil && kv.ModRevision != p.At {
			continue
		}
		c := Change{KeyValue: mvcc.KeyValue{Key: p.Key, ModRevision: p.At}}
		if kv != nil {
			c.KeyValue = *kv
		}
		if c.Deleted() || withPrev && c.Version > 1 {
			if c.Prev, err = l.previous(p); err != nil {
				return nil, next, err
			}
			if c.Deleted() && c.Prev == nil {
				continue
			}
			if !withPrev {
				c.Prev = nil
			}
		}
		if changes == nil {
			changes = make([]Change, 0, min(len(page.Versions)-i, maxBytes/c.Size(true)+1))
		}
		changes, size = append(changes, c), size+c.Size(true)
	}
	return changes, page.End, nil
}

// loader reads versions. Recent ones come from point reads, which mostly hit the version cache. The
// older ones of a scan share one iterator, on which the previous version is the next entry.
type loader struct {
	reader   storage.Reader
	it       storage.Iterator // nil for point reads
	filtered bool             // the iterator may omit previous versions
	found    bool             // the iterator stands at the version that was loaded last
	seek     []byte
}

func (l *loader) open(versions []Position, withPrev bool) (err error) {
	lower, upper := []byte{byte(keys.FamilyVersion)}, []byte{byte(keys.FamilyVersion) + 1}
	if filter, ok := l.reader.(storage.VersionFilter); ok && !withPrev {
		l.filtered = true
		l.it, err = filter.NewVersionIter(lower, upper, versions[0].At, versions[len(versions)-1].At)
	} else {
		l.it, err = l.reader.NewIter(lower, upper)
	}
	return err
}

// version returns the key as of a position, or nil if it did not exist.
func (l *loader) version(p Position) (*mvcc.KeyValue, error) {
	if l.it != nil {
		l.seek = keys.AppendVersion(l.seek[:0], p.Key, p.At)
		if l.found = l.it.SeekPrefixGE(l.seek) && bytes.Equal(l.it.Key(), l.seek); l.found {
			return l.current(p.Key)
		}
		if err := l.it.Error(); err != nil {
			return nil, err
		}
	}
	return l.get(p.Key, p.At)
}

// previous returns the key as it was before the position that `version` has just loaded.
func (l *loader) previous(p Position) (*mvcc.KeyValue, error) {
	if !l.found || l.filtered {
		return l.get(p.Key, p.At-1)
	}
	if !l.it.Next() || !bytes.HasPrefix(l.it.Key(), l.seek[:keys.Split(l.seek)]) {
		return nil, l.it.Error()
	}
	return l.current(p.Key)
}

// current returns the version at which the iterator stands.
func (l *loader) current(key []byte) (*mvcc.KeyValue, error) {
	value, err := l.it.Value()
	if err != nil {
		return nil, err
	}
	physical := l.it.Key()
	return mvcc.CopyVersion(key, physical[keys.Split(physical):], value)
}

// get returns the key as of a timestamp, or nil if it did not exist.
func (l *loader) get(key []byte, at base.Timestamp) (*mvcc.KeyValue, error) {
	if at == 0 { // mvcc.Range would read the newest version
		return nil, nil
	}
	res, err := mvcc.Range(l.reader, base.PointSpan(key), mvcc.RangeOptions{At: at}, nil)
	if err != nil || len(res.KVs) == 0 {
		return nil, err
	}
	return &res.KVs[0], nil
}
