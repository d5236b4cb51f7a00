package pebbleengine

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
// share a prefix and are written in increasing order, such as the events of a partition (see
// keys.Sequence). This type finds the fast-growing ("busy") sequences and gives each of them its
// own SSTables.
//
// An SSTable that mixes several sequences spans all keys between those sequences. Each compaction
// would rewrite that SSTable together with all older data in the span. An SSTable with new keys of
// a single sequence overlaps no older file, so Pebble moves it down the levels without rewriting
// it.
//
// The type is safe for concurrent use.
type sequences struct {
	mu   sync.Mutex
	all  map[string]*sequence
	busy []string // prefixes of the sequences that get their own files, sorted
}

// sequence tracks the write rate of one key sequence (keys that share a prefix and are written in
// increasing order).
type sequence struct {
	prefix string
	bytes  atomic.Int64 // written since the last flush
	// bytesPerFlush estimates the write rate, and is updated at each flush. A higher rate replaces
	// the estimate immediately. A lower rate is averaged with the estimate, so the estimate decays
	// gradually.
	bytesPerFlush int64
}

// busyBytes is how many bytes a key sequence must receive per flush to get its own SSTables. A
// flush writes about 11 MiB, so even 16 equally active sequences all reach this threshold.
const busyBytes = 512 << 10

func newSequences() *sequences { return &sequences{all: make(map[string]*sequence)} }

// of returns the sequence that contains key, or nil if there is none. The caller can pass
// the result of an earlier call as `last`. That saves a map lookup if key is in the same sequence.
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

func (s *sequences) anyBusy() bool {
	s.mu.Lock()
	defer s.mu.Unlock()
	return len(s.busy) > 0
}

// fileLimit returns the key before which an SSTable must end if it begins at the key `start`. The
// limit gives each busy (fast-growing) key sequence its own SSTables. If `start` is in a busy
// sequence, the SSTable ends with that sequence. Otherwise it ends before the next busy sequence.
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

// policy is Pebble's SpanPolicyFunc. It splits SSTables at the key that fileLimit returns. It also
// stops Pebble from moving old MVCC versions to separate value blocks, because Pebble buffers those
// blocks in memory until their file is complete.
func (s *sequences) policy(start []byte) (pebble.SpanPolicy, []byte, error) {
	p := pebble.SpanPolicy{DisableValueSeparationBySuffix: true, ValueStoragePolicy: pebble.ValueStorageLowReadLatency}
	return p, s.fileLimit(start), nil
}
