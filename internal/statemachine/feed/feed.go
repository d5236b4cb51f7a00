// Package feed implements the change feed of a range: the puts and deletes of its keys, ordered by
// commit timestamp and then by key. Watches read this feed.
//
// The feed is derived from the MVCC versions, and stores nothing. A reader first finds the
// positions of the next changes, in a Buffer of recent writes or with Scan, and then loads them
// with Read.
package feed

import (
	"bytes"
	"cmp"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// Position is a place in the order of changes. With an empty key, it precedes all changes of its
// timestamp.
type Position struct {
	At  base.Timestamp
	Key []byte // logical key
}

// After returns the position that follows all changes up to the timestamp.
func After(at base.Timestamp) Position { return Position{At: at + 1} }

// Compare returns -1, 0 or 1 if p is before, equal to or after q.
func (p Position) Compare(q Position) int {
	if p.At != q.At {
		return cmp.Compare(p.At, q.At)
	}
	return bytes.Compare(p.Key, q.Key)
}

// Before reports whether p precedes q.
func (p Position) Before(q Position) bool { return p.Compare(q) < 0 }

// Later returns the later of two positions.
func Later(p, q Position) Position {
	if p.Before(q) {
		return q
	}
	return p
}

// Earlier returns the earlier of two positions.
func Earlier(p, q Position) Position {
	if q.Before(p) {
		return q
	}
	return p
}

// Change is a put or a delete of one key. For a delete, only Key and ModRevision are set.
type Change struct {
	mvcc.KeyValue
	// Prev is the version that the change replaced. It is nil if the key did not exist, or if the
	// reader did not request it.
	Prev *mvcc.KeyValue
}

// Deleted reports whether the change is a delete.
func (c *Change) Deleted() bool { return c.Version == 0 }

// Clone returns a copy that shares no memory with c, with or without the previous version.
func (c *Change) Clone(withPrev bool) *Change {
	to := &Change{KeyValue: c.KeyValue}
	to.Key, to.Value = bytes.Clone(c.Key), bytes.Clone(c.Value)
	if withPrev && c.Prev != nil {
		prev := *c.Prev
		prev.Key, prev.Value, to.Prev = to.Key, bytes.Clone(prev.Value), &prev
	}
	return to
}

// Position returns the position of the change.
func (c *Change) Position() Position { return Position{c.ModRevision, c.Key} }

const (
	// versionOverhead is the approximate memory that a version needs in addition to its key and
	// value. It also exceeds the overhead of any encoding of the version.
	versionOverhead = 96
	// encodingOverhead is the typical overhead of a version in a message to a client.
	encodingOverhead = 24
)

// Size returns the approximate memory of the change in bytes, with or without the previous version.
func (c *Change) Size(withPrev bool) int { return c.size(withPrev, versionOverhead) }

// EncodedSize is like Size, but returns the approximate size in a message to a client.
func (c *Change) EncodedSize(withPrev bool) int { return c.size(withPrev, encodingOverhead) }

func (c *Change) size(withPrev bool, overhead int) int {
	n := overhead + len(c.Key) + len(c.Value)
	if withPrev && c.Prev != nil {
		n += overhead + len(c.Prev.Key) + len(c.Prev.Value)
	}
	return n
}

// Page lists the positions of the next versions in a span.
type Page struct {
	Versions []Position // in ascending order
	End      Position   // the page lists every version before this position
}

// Read loads the changes of a page, and returns the position at which the next page starts. It
// stops once the changes amount to maxBytes. It skips the versions that change nothing: those that
// only record a request ID (K10), and the tombstones of keys that did not exist.
func Read(r storage.Reader, page Page, withPrev bool, maxBytes int) (changes []Change, next Position, err error) {
	size := 0
	for i, p := range page.Versions {
		if size >= maxBytes {
			return changes, p, nil
		}
		kv, err := get(r, p.Key, p.At)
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
			if c.Prev, err = get(r, p.Key, p.At-1); err != nil {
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

// get returns the key as of a timestamp, or nil if it did not exist.
func get(r storage.Reader, key []byte, at base.Timestamp) (*mvcc.KeyValue, error) {
	if at == 0 { // mvcc.Range would read the newest version
		return nil, nil
	}
	res, err := mvcc.Range(r, base.PointSpan(key), mvcc.RangeOptions{At: at}, nil)
	if err != nil || len(res.KVs) == 0 {
		return nil, err
	}
	return &res.KVs[0], nil
}
