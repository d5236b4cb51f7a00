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
	scanned  bool       // the page is a result of Scan
}
