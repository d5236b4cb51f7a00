// Package storage defines the interfaces through which a state machine reads and writes its range,
// as one ordered map of physical keys. The storage engines implement them.
package storage

import "github.com/almanacdb/almanac/internal/core/base"

// Iterator iterates over physical keys in order, within the bounds that it was created with. The
// results of Key and Value are valid until the iterator moves.
type Iterator interface {
	First() bool
	Last() bool
	SeekGE(key []byte) bool
	SeekLT(key []byte) bool
	// SeekPrefixGE moves to the first key that is at or after `key` and has the same prefix (see
	// keys.Split). The engine can use a Bloom filter for this. `key` must lie within the iterator's
	// bounds. Afterwards, the caller must move the iterator only with Next, and only within that
	// prefix.
	SeekPrefixGE(key []byte) bool
	Next() bool
	Prev() bool
	// NextPrefix moves to the first key with a different prefix (see keys.Split). The iterator's
	// upper bound must be nil or a complete prefix.
	NextPrefix() bool
	Valid() bool
	Key() []byte
	Value() ([]byte, error)
	Error() error
	Close() error
}

// Reader reads physical keys.
type Reader interface {
	// Get returns the value of key. The caller owns the returned slice. If the key does not exist,
	// ok is false.
	Get(key []byte) (value []byte, ok bool, err error)
	// NewIter returns an iterator over [lower, upper), where nil means unbounded. The iterator sees
	// the reader's contents at the time of the call, including earlier writes through a View.
	NewIter(lower, upper []byte) (Iterator, error)
}

// VersionCache is an optional interface of a Reader. It caches the newest MVCC version of keys, so
// that a read can skip a seek. In the store, all versions of a key share a prefix, and the newest
// version sorts first. That first entry is called the head.
type VersionCache interface {
	// Head looks in the cache for the first key that starts with prefix. It returns the remainder
	// of that key, and the key's value. The caller must not modify these slices.
	//
	// On a cache miss, ok is false. The caller can then read the key from the store, and pass it to
	// Learn together with the ticket t.
	Head(prefix []byte) (suffix, value []byte, t HeadTicket, ok bool)
	// Learn offers the cache a key and its value after a cache miss. The key must be the first one
	// under prefix, read from the store. The caller must obtain the ticket t from Head before it
	// starts that read.
	Learn(t HeadTicket, prefix, suffix, value []byte)
}

// Forgetter is an optional interface of a View that has a VersionCache. Code that stores keys
// without going through the view must call Forget, because the cache does not see those writes.
type Forgetter interface {
	// Forget invalidates the cache entries of all prefixes that have keys in [lower, upper).
	Forget(lower, upper []byte)
}

// ColdWriter is an optional interface of a View that has a VersionCache.
type ColdWriter interface {
	// Cold returns a view of the same batch whose writes do not enter the cache. A bulk write would
	// otherwise evict the keys that are in use.
	Cold() View
}

// HeadTicket records the state of a reader at the time of a cache miss. VersionCache.Head returns
// the ticket, and the caller passes it to Learn. Learn uses it to discard a value that was
// overwritten after the miss. A zero ticket means that the value cannot be cached.
type HeadTicket struct{ Moment uint64 }

// View gives a state machine read and write access to its range. Reads see the view's own writes.
// Keys and values are copied or consumed before a call returns, so the caller may reuse them.
type View interface {
	Reader
	Set(key, value []byte) error
	Delete(key []byte) error
	DeleteRange(lower, upper []byte) error
}

// VersionFilter is an optional interface of a Reader that can skip MVCC versions by timestamp.
type VersionFilter interface {
	// NewVersionIter is like NewIter, but the iterator may omit the versions whose timestamps lie
	// outside [first, last]. For those timestamps, it may also return versions that were deleted.
	NewVersionIter(lower, upper []byte, first, last base.Timestamp) (Iterator, error)
}
