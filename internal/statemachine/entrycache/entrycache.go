// Package entrycache caches the newest entries of a replicated log in memory. A replica mostly
// sends and applies entries that it has just saved, so the cache avoids most disk reads. Entries
// are opaque to this package.
package entrycache

// Share is a memory budget. All entry caches on a node draw from the same Share.
type Share interface {
	// Take reserves n bytes. It returns false if fewer than n bytes are left in the budget.
	Take(n int) bool
	// Put releases n bytes.
	Put(n int)
}

// unlimited is a Share without a limit.
type unlimited struct{}

func (unlimited) Take(int) bool { return true }
func (unlimited) Put(int)       {}

// Cache holds consecutive log entries, up to a size limit. E is the replication protocol's entry
// type.
type Cache[E any] struct {
	share    Share
	maxBytes int
	size     func(E) int

	first uint64 // index of list[0]
	list  []E
	bytes int
}

// overhead is the approximate memory that an entry uses in addition to its data, in bytes.
const overhead = 128

// New returns an empty cache that reserves at most maxBytes from the memory budget `share`. If
// `share` is nil, maxBytes is the only limit. The callback `size` must return the length of an
// entry's data.
func New[E any](share Share, maxBytes int, size func(E) int) Cache[E] {
	if share == nil {
		share = unlimited{}
	}
	return Cache[E]{share: share, maxBytes: maxBytes, size: size}
}

// Put adds persisted entries, starting at index first. They replace any cached entries at or above
// that index. The oldest entries are evicted if the cache would exceed its budget.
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
		// Limit the slice's capacity, so that the append below allocates a new array. Callers may
		// still be reading the replaced entries in the old array.
		r.list = r.list[:keep:keep]
	}
	r.list = append(r.list, entries...)
	held, need := len(r.list)-len(entries), 0 // `held` counts the older entries, whose memory is already reserved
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

// Forget drops all cached entries. Call it whenever the log changes without a call to Put, for
// example when a snapshot is installed.
func (r *Cache[E]) Forget() {
	r.share.Put(r.bytes)
	r.list, r.bytes = nil, 0
}

// free releases the memory of dropped entries.
func (r *Cache[E]) free(dropped []E) {
	for _, e := range dropped {
		r.bytes -= r.cost(e)
		r.share.Put(r.cost(e))
	}
}

// From returns the cached entries starting at index i, or nil if entry i is not cached. The caller
// must not modify the returned slice. The cache does not modify it either.
func (r *Cache[E]) From(i uint64) []E {
	if i < r.first || i >= r.end() {
		return nil
	}
	return r.list[i-r.first : len(r.list) : len(r.list)]
}

// First returns the index of the oldest cached entry, or false if the cache is empty.
func (r *Cache[E]) First() (uint64, bool) { return r.first, len(r.list) > 0 }

func (r *Cache[E]) end() uint64 { return r.first + uint64(len(r.list)) }

func (r *Cache[E]) cost(e E) int { return r.size(e) + overhead }
