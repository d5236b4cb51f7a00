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

// sequences finds sequences of keys (keys.Sequence) that grow fast, so that each gets sorted
// files of its own. A file with parts of several sequences would span everything between them,
// and each compaction would rewrite it together with all older data there. A file with part of
// only one sequence overlaps nothing, so Pebble moves it from level to level unchanged. It is
// safe for concurrent use.
type sequences struct {
	mu   sync.Mutex
	all  map[string]*sequence
	busy []string // prefixes of the sequences that get their own files, sorted
}

// sequence counts the writes to one sequence.
type sequence struct {
	prefix        string
	bytes         atomic.Int64 // written since the last flush
	bytesPerFlush int64        // bytes per flush: rises at once with the writes, and halves at each flush with fewer
}

// busyBytes is how much of a sequence a flush must contain to give the sequence its own file. A
// flush has about 11 MiB, so this is enough for 16 sequences that grow side by side.
const busyBytes = 512 << 10

func newSequences() *sequences { return &sequences{all: make(map[string]*sequence)} }

// of returns the sequence of a key, or nil. last is the result for an earlier key and may save
// the search.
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

// onFlush chooses the sequences that get their own files, by how much was written to them
// recently.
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

// fileLimit returns where a sorted file must end that begins with start: before the first key of
// another busy sequence. An empty result means no limit.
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

// sequenceEnd returns the first key after a sequence. Its prefix ends with a terminator.
func sequenceEnd(prefix string) []byte {
	e := []byte(prefix)
	e[len(e)-1]++
	return e
}

// policy is Pebble's SpanPolicyFunc. It keeps old versions in the same blocks as new ones,
// because Pebble would hold blocks of old values in memory until their file is complete.
func (s *sequences) policy(start []byte) (pebble.SpanPolicy, []byte, error) {
	p := pebble.SpanPolicy{DisableValueSeparationBySuffix: true, ValueStoragePolicy: pebble.ValueStorageLowReadLatency}
	return p, s.fileLimit(start), nil
}
