// Package entrycache keeps the newest entries of a log in memory. A replica mostly sends and
// applies entries that it saved a moment ago, so it need not read them from disk. The package
// does not know what an entry contains.
package entrycache

// Share is a part of a node's memory that the logs of all its ranges use together.
type Share interface {
	// Take takes n bytes. It returns false if there are not enough.
	Take(n int) bool
	// Put returns n bytes.
	Put(n int)
}

// unlimited is a Share without a limit.
type unlimited struct{}

func (unlimited) Take(int) bool { return true }
func (unlimited) Put(int)       {}

// Cache holds consecutive entries, up to a number of bytes. E is the form in which a
// machine keeps them.
type Cache[E any] struct {
	share    Share
	maxBytes int
	size     func(E) int

	first uint64 // index of list[0]
	list  []E
	bytes int
}

// overhead is about the memory that an entry takes besides its data, in bytes.
const overhead = 128

// New returns an empty memory, which takes at most maxBytes from the share. Without a share, only
// maxBytes limits it. size returns the length of an entry's data.
func New[E any](share Share, maxBytes int, size func(E) int) Cache[E] {
	if share == nil {
		share = unlimited{}
	}
	return Cache[E]{share: share, maxBytes: maxBytes, size: size}
}

// Put adds saved entries, the first of which has index first. They replace the entries at
// that index and above; the oldest entries go if there is no room for all.
func (r *Cache[E]) Put(first uint64, entries []E) {
	switch {
	case len(entries) == 0:
		return
	case len(r.list) == 0 || first < r.first || first > r.end():
		r.Forget()
		r.first = first
	case first < r.end():
		keep := first - r.first
		r.free(r.list[keep:])
		r.list = r.list[:keep:keep] // callers may hold slices of the replaced entries, so don't overwrite those
	}
	r.list = append(r.list, entries...)
	held, need := len(r.list)-len(entries), 0 // the new ones have no memory yet
	for _, e := range entries {
		need += r.cost(e)
	}
	for need > 0 && (r.bytes+need > r.maxBytes || !r.share.Take(need)) {
		if held > 0 {
			r.free(r.list[:1])
			held--
		} else {
			need -= r.cost(r.list[0])
		}
		r.list, r.first = r.list[1:], r.first+1
	}
	r.bytes += need
}

// Forget drops all entries. A machine calls it before the log changes below them.
func (r *Cache[E]) Forget() {
	r.share.Put(r.bytes)
	r.list, r.bytes = nil, 0
}

// free returns the memory of entries that are dropped.
func (r *Cache[E]) free(dropped []E) {
	for _, e := range dropped {
		r.bytes -= r.cost(e)
		r.share.Put(r.cost(e))
	}
}

// From returns the entries from index i on; nil if that one is not held. The caller must not
// change the slice, and nobody else will.
func (r *Cache[E]) From(i uint64) []E {
	if i < r.first || i >= r.end() {
		return nil
	}
	return r.list[i-r.first : len(r.list) : len(r.list)]
}

// First returns the index of the oldest entry held; false if there is none.
func (r *Cache[E]) First() (uint64, bool) { return r.first, len(r.list) > 0 }

func (r *Cache[E]) end() uint64 { return r.first + uint64(len(r.list)) }

func (r *Cache[E]) cost(e E) int { return r.size(e) + overhead }
