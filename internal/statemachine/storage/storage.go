// Package storage defines how a state machine reads and writes its range: as one ordered map of
// physical keys. The engines implement it.
package storage

// Iterator walks physical keys in order, within the bounds it was made with. Key and
// Value are valid until the next move.
type Iterator interface {
	First() bool
	Last() bool
	SeekGE(key []byte) bool
	SeekLT(key []byte) bool
	// SeekPrefixGE seeks to the first key at or after key that shares key's prefix
	// (keys.Split); it may use a filter. Only Next may follow it, within that prefix. key
	// lies within the bounds.
	SeekPrefixGE(key []byte) bool
	Next() bool
	Prev() bool
	// NextPrefix moves to the first key with another prefix (keys.Split). It needs an
	// upper bound that is nil or a whole prefix.
	NextPrefix() bool
	Valid() bool
	Key() []byte
	Value() ([]byte, error)
	Error() error
	Close() error
}

// Reader reads physical keys.
type Reader interface {
	// Get returns the value of key, owned by the caller; ok is false if there is none.
	Get(key []byte) (value []byte, ok bool, err error)
	// NewIter returns an iterator over [lower, upper); nil means unbounded. It sees
	// the reader's contents as of now, writes made through a View so far included.
	NewIter(lower, upper []byte) (Iterator, error)
}

// VersionCache is a Reader that may know the head of a prefix, the first key under it, without
// looking for it.
type VersionCache interface {
	// Head returns what follows the prefix in its first key, and that key's value. They are
	// shared and must not be changed. If ok is false, t lets Learn take what is found.
	Head(prefix []byte) (suffix, value []byte, t HeadTicket, ok bool)
	// Learn is told the head that a read found which began after t was given.
	Learn(t HeadTicket, prefix, suffix, value []byte)
}

// Forgetter is a View that knows heads. It has to forget them where keys were stored beside it.
type Forgetter interface {
	// Forget forgets the heads of the prefixes that have keys in [lower, upper).
	Forget(lower, upper []byte)
}

// HeadTicket is a moment in the history of a reader's contents; the zero ticket is none.
type HeadTicket struct{ Moment uint64 }

// View is a state machine's window on its range: it reads its own writes. Keys and
// values are copied, or consumed before the call returns.
type View interface {
	Reader
	Set(key, value []byte) error
	Delete(key []byte) error
	DeleteRange(lower, upper []byte) error
}
