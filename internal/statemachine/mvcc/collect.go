package mvcc

import (
	"bytes"
	"cmp"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/core/plant"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// Collection walks through the versions of a span and finds those that no read at or above a limit
// can see (K8). These are all below the newest one at or below the limit, and that one too if it is
// a tombstone.
type Collection struct {
	it    storage.Iterator
	limit base.Timestamp
	ok    bool // it stands at the next version

	prefix    []byte // of the present key
	size      int    // of that key
	newest    bool   // its next version is its newest
	covered   bool   // a version at or below the limit was found, so all further ones are garbage
	tombstone []byte // this version, if it is a tombstone that is yet to go

	Bytes int64 // of all versions so far
	Old   int64 // of the old versions among them, garbage included
}

// Garbage is a list of versions to delete.
type Garbage struct {
	Keys  [][]byte
	Bytes int64
}

// Collect returns the Collection of a span, which sees the reader's contents as of now. The caller
// closes it.
func Collect(r storage.Reader, span base.Span, limit base.Timestamp) (*Collection, error) {
	it, err := r.NewIter(keys.FamilySpan(keys.FamilyVersion, span))
	if err != nil {
		return nil, err
	}
	return &Collection{it: it, limit: limit, ok: it.First()}, nil
}

// Close ends the walk.
func (c *Collection) Close() error { return c.it.Close() }

// Next looks at up to so many versions, and returns the garbage among them. It ends early where a
// key does, if that is past half of the way. more is false at the end of the span.
//
// The tombstone of a key comes after all its other garbage. Else a crash between two batches of
// deletes could leave an older version without it, and the deleted value would be back.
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

// Rest returns the logical key at which the walk goes on; false if that is amid the versions of
// one, or if the walk is over.
func (c *Collection) Rest() (key []byte, ok bool) {
	if !c.ok || bytes.HasPrefix(c.it.Key(), c.prefix) {
		return nil, false
	}
	_, key, _, err := keys.Decode(c.it.Key())
	return bytes.Clone(key), err == nil
}

// classify judges the version at which the iterator stands.
func (c *Collection) classify(g *Garbage) error {
	k := c.it.Key()
	n := keys.Split(k)
	if !bytes.Equal(k[:n], c.prefix) {
		_, key, _, err := keys.Decode(k)
		if err != nil {
			return fault.Wrap(fault.Corrupt, err, "a version's key does not parse")
		}
		c.prefix, c.size, c.newest, c.covered = append(c.prefix[:0], k[:n]...), len(key), true, false
	}
	at, err := keys.VersionTimestamp(k[n:])
	if err != nil {
		return fault.Wrap(fault.Corrupt, err, "a version's key does not parse")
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
		if !live && plant.On(plant.TombstoneFirst) {
			g.add(c.tombstone, size)
			c.tombstone = nil
		}
	}
	return nil
}

func (g *Garbage) add(key []byte, size int64) {
	g.Keys = append(g.Keys, key)
	g.Bytes += size
}

// Lasting returns an iterator over those versions of another one that a Collection with this limit
// leaves. Only First and Next may move it. Its lower bound is that of a key, or such a version.
func Lasting(versions storage.Iterator, limit base.Timestamp) storage.Iterator {
	return &lasting{Iterator: versions, limit: limit}
}

type lasting struct {
	storage.Iterator
	limit  base.Timestamp
	covers bool // this version is at or below the limit, so the others of its key are garbage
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

// skipGarbage passes tombstones that are garbage, with the versions below them.
func (l *lasting) skipGarbage(ok bool) bool {
	for ; ok; ok = l.NextPrefix() {
		at, err := keys.VersionTimestamp(l.Key()[keys.Split(l.Key()):])
		if err != nil {
			l.err = fault.Wrap(fault.Corrupt, err, "a version's key does not parse")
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

// OldBytes returns the bytes of the old versions in a span: of those that a newer one has replaced,
// and of tombstones. A version has the bytes of its key and value, as in LiveBytes.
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
