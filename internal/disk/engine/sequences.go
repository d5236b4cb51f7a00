package engine

import (
	"slices"
	"sort"
	"strings"
	"sync"
	"sync/atomic"

	"github.com/cockroachdb/pebble/v2"

	"github.com/almanacdb/almanac/internal/core/keys"
)

// sequences reduces write amplification for append-only data. A sequence is a set of keys that
// share a prefix and are written in increasing order (see keys.Sequence), such as the events of a
// partition. This type finds the sequences that grow fast and gives each its own SSTables.
//
// An SSTable with parts of several sequences would span all keys between them, and each compaction
// would rewrite it together with all older data in that span. An SSTable with part of a single
// sequence overlaps nothing, so Pebble moves it down the levels without rewriting it. The type is
// safe for concurrent use.
type sequences struct {
	mu   sync.Mutex
	all  map[string]*sequence
	busy []string // prefixes of the sequences that get their own files, sorted
}

// sequence counts the writes to one sequence.
type sequence struct {
	prefix string
	bytes  atomic.Int64 // written since the last flush
	// bytesPerFlush estimates the write rate. It rises immediately with the writes, and decays by
	// averaging at each flush with fewer writes.
	bytesPerFlush int64
}

// busyBytes is how many bytes per flush a sequence needs to get its own SSTables. A flush holds
// about 11 MiB, so 16 sequences that grow at the same rate all qualify.
const busyBytes = 512 << 10

func newSequences() *sequences { return &sequences{all: make(map[string]*sequence)} }

// of returns the sequence that contains key, or nil. last is the result for an earlier key, and
// saves the map lookup if it matches.
func (s *sequences) of(key []byte, last *sequence) *sequence {
	if last != nil && len(key) > len(last.prefix) && string(key[:len(last.prefix)]) == last.prefix {
		return last
	}
	n := keys.Sequence(key)
	if n == 0 {
		return nil
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	q := s.all[string(key[:n])]
	if q == nil {
		q = &sequence{prefix: string(key[:n])}
		s.all[q.prefix] = q
	}
	return q
}

// onFlush runs at the start of each flush. It selects the sequences that get their own SSTables,
// based on their recent write rate.
func (s *sequences) onFlush() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.busy = nil
	for prefix, q := range s.all {
		now := q.bytes.Swap(0)
		q.bytesPerFlush = max(now, (q.bytesPerFlush+now)/2)
		switch {
		case q.bytesPerFlush >= busyBytes:
			s.busy = append(s.busy, prefix)
		case q.bytesPerFlush == 0:
			delete(s.all, prefix)
		}
	}
	slices.Sort(s.busy)
}

// fileLimit returns the key before which an SSTable that begins at start must end. If start is in a
// busy sequence, that is the end of the sequence; otherwise it is the start of the next busy one.
// nil means no limit.
func (s *sequences) fileLimit(start []byte) []byte {
	s.mu.Lock()
	defer s.mu.Unlock()
	i := sort.Search(len(s.busy), func(i int) bool { return s.busy[i] > string(start) })
	switch {
	case i > 0 && strings.HasPrefix(string(start), s.busy[i-1]):
		return sequenceEnd(s.busy[i-1])
	case i < len(s.busy):
		return []byte(s.busy[i])
	}
	return nil
}

// sequenceEnd returns the first key after the sequence with the given prefix, by incrementing the
// terminator at the end of the prefix.
func sequenceEnd(prefix string) []byte {
	e := []byte(prefix)
	e[len(e)-1]++
	return e
}

// policy is Pebble's SpanPolicyFunc. It splits SSTables at fileLimit. It also keeps old MVCC
// versions in the same blocks as new ones, because Pebble would buffer separate value blocks in
// memory until their file is complete.
func (s *sequences) policy(start []byte) (pebble.SpanPolicy, []byte, error) {
	p := pebble.SpanPolicy{DisableValueSeparationBySuffix: true, ValueStoragePolicy: pebble.ValueStorageLowReadLatency}
	return p, s.fileLimit(start), nil
}
