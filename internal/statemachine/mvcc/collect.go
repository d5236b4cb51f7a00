package mvcc

import (
	"bytes"
	"cmp"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// Collection is one pass of MVCC garbage collection over a span (K8). The pass has a timestamp,
// called the limit. A version is garbage if no read at or above the limit can see it.
//
// Among a key's versions at or below the limit, all but the newest are garbage. The newest is
// garbage too if it is a tombstone.
type Collection struct {
	it    storage.Iterator
	limit base.Timestamp
	ok    bool // the iterator is positioned at a version that has not been examined

	prefix    []byte // physical prefix of the current key
	size      int    // length of the current logical key
	newest    bool   // the next version is the newest of its key
	covered   bool   // the key's remaining versions are garbage: a newer one is at or below the GC limit
	tombstone []byte // a deletion marker that is garbage but that Next has not returned yet, as a physical key

	Bytes int64 // total size of the versions examined so far
	Old   int64 // how many of the bytes in Bytes belong to superseded versions and tombstones, garbage or not
}

// Garbage is a list of versions to delete.
type Garbage struct {
	Keys  [][]byte
	Bytes int64
}

// Collect starts a garbage collection pass over a span. The pass sees the reader's contents at the
// time of the call. The caller must close it.
func Collect(r storage.Reader, span base.Span, limit base.Timestamp) (*Collection, error) {
	it, err := r.NewIter(keys.FamilySpan(keys.FamilyVersion, span))
	if err != nil {
		return nil, err
	}
	return &Collection{it: it, limit: limit, ok: it.First()}, nil
}

// Close releases the iterator of the pass.
func (c *Collection) Close() error { return c.it.Close() }

// Next examines up to maxVersions versions, and returns those that are garbage. After half that
// many, it stops as soon as it finishes a key. The second result is false once the whole span has
// been examined.
//
// Next returns a key's tombstone only after all of that key's other garbage. Otherwise a crash
// between two batches of deletes could remove the tombstone but leave an older version, which would
// resurrect the deleted value.
func (c *Collection) Next(maxVersions int) (g Garbage, more bool, err error) {
	for n := 1; c.ok; n++ {
		if err := c.classify(&g); err != nil {
			return Garbage{}, false, err
		}
		c.ok = c.it.Next()
		ends := !c.ok || !bytes.HasPrefix(c.it.Key(), c.prefix)
		if ends && c.tombstone != nil {
			g.add(c.tombstone, int64(c.size))
			c.tombstone = nil
		}
		if n >= maxVersions || ends && n > maxVersions/2 {
			break
		}
	}
	return g, c.ok, c.it.Error()
}

// Rest returns the logical key at which the pass would continue. ok is false if the pass has
// finished, or has stopped between two versions of the same key.
func (c *Collection) Rest() (key []byte, ok bool) {
	if !c.ok || bytes.HasPrefix(c.it.Key(), c.prefix) {
		return nil, false
	}
	_, key, _, err := keys.Decode(c.it.Key())
	return bytes.Clone(key), err == nil
}

// classify examines the iterator's current version. It adds the version's size to the byte counts.
// If the version is garbage, it also adds the version to g.
func (c *Collection) classify(g *Garbage) error {
	k := c.it.Key()
	n := keys.Split(k)
	if !bytes.Equal(k[:n], c.prefix) {
		_, key, _, err := keys.Decode(k)
		if err != nil {
			return fault.Wrap(fault.Corrupt, err, "cannot decode the key of an MVCC version")
		}
		c.prefix, c.size, c.newest, c.covered = append(c.prefix[:0], k[:n]...), len(key), true, false
	}
	at, err := keys.VersionTimestamp(k[n:])
	if err != nil {
		return fault.Wrap(fault.Corrupt, err, "cannot decode the key of an MVCC version")
	}
	value, err := c.it.Value()
	if err != nil {
		return err
	}
	var kv KeyValue
	live, err := decodeVersion(value, at, &kv)
	if err != nil {
		return err
	}
	size := int64(c.size + len(kv.Value))
	c.Bytes += size
	if !live || !c.newest {
		c.Old += size
	}
	c.newest = false
	switch {
	case c.covered:
		g.add(bytes.Clone(k), size)
	case at <= c.limit:
		c.covered = true
		if !live {
			c.tombstone = bytes.Clone(k)
		}
	}
	return nil
}

func (g *Garbage) add(key []byte, size int64) {
	g.Keys = append(g.Keys, key)
	g.Bytes += size
}

// Lasting returns an iterator that skips the MVCC versions that are garbage. These are the versions
// that garbage collection up to the timestamp `limit` would delete (see Collection).
//
// The result supports only the moves First and Next. The underlying iterator must start either at
// the newest version of a key, or at a version that is not garbage.
func Lasting(versions storage.Iterator, limit base.Timestamp) storage.Iterator {
	return &lasting{Iterator: versions, limit: limit}
}

type lasting struct {
	storage.Iterator
	limit  base.Timestamp
	covers bool // the current version is at or below the GC limit, so the key's older versions are garbage
	err    error
}

// First implements storage.Iterator.
func (l *lasting) First() bool { return l.skipGarbage(l.Iterator.First()) }

// Next implements storage.Iterator.
func (l *lasting) Next() bool {
	if l.covers {
		return l.skipGarbage(l.NextPrefix())
	}
	return l.skipGarbage(l.Iterator.Next())
}

// Error implements storage.Iterator.
func (l *lasting) Error() error { return cmp.Or(l.err, l.Iterator.Error()) }

// skipGarbage advances past tombstones that are garbage, and past the older versions that they
// hide.
func (l *lasting) skipGarbage(ok bool) bool {
	for ; ok; ok = l.NextPrefix() {
		at, err := keys.VersionTimestamp(l.Key()[keys.Split(l.Key()):])
		if err != nil {
			l.err = fault.Wrap(fault.Corrupt, err, "cannot decode the key of an MVCC version")
			return false
		}
		if l.covers = at <= l.limit; !l.covers {
			return true
		}
		var value []byte
		if value, l.err = l.Value(); l.err != nil {
			return false
		}
		var live bool
		if live, l.err = decodeVersion(value, at, new(KeyValue)); live || l.err != nil {
			return l.err == nil
		}
	}
	return false
}

// OldBytes returns the total size of the superseded versions and tombstones in a span. Like
// LiveBytes, it counts the key and the value of each version.
func OldBytes(r storage.Reader, span base.Span) (int64, error) {
	c, err := Collect(r, span, 0)
	if err != nil {
		return 0, err
	}
	defer c.Close()
	for more := true; more; {
		if _, more, err = c.Next(1 << 20); err != nil {
			return 0, err
		}
	}
	return c.Old, nil
}
