package load

import (
	"bytes"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
)

const (
	// PhaseDuration is how long a Search samples keys, and how long it then checks its candidate.
	PhaseDuration = 5 * time.Second
	// MaxKeyBytes limits the length of a split key, because every node keeps range boundaries in
	// memory.
	MaxKeyBytes = 512

	maxSamples = 256
	// minOperations is the number of operations below which a phase proves nothing.
	minOperations = 100
)

// Search finds a key that divides the load of a range, in two phases. It samples keys until Choose
// picks their median as the candidate, and then checks the candidate against new operations until
// Result is called. It is safe for concurrent use.
type Search struct {
	mu         sync.Mutex
	random     *rand.Rand // has a fixed seed, so that simulations replay
	samples    [][]byte
	operations int // in the current phase
	candidate  []byte

	left, right, both  int // operations by the sides of the candidate that they touch
	writes, bothWrites int
}

func newSearch() *Search { return &Search{random: rand.New(rand.NewPCG(1, 1))} }

// Observe records an operation that touches the given spans.
func (s *Search) Observe(spans []base.Span, write bool) {
	if len(spans) == 0 {
		return
	}
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.operations++; s.candidate == nil {
		s.sample(spans[s.random.IntN(len(spans))].Start)
		return
	}
	var left, right bool
	for _, span := range spans {
		left = left || bytes.Compare(span.Start, s.candidate) < 0
		right = right || bytes.Compare(span.End, s.candidate) > 0
	}
	if write {
		s.writes++
	}
	switch {
	case !right:
		s.left++
	case !left:
		s.right++
	case write:
		s.both, s.bothWrites = s.both+1, s.bothWrites+1
	default:
		s.both++
	}
}

// sample keeps a uniform sample of the keys in a reservoir.
func (s *Search) sample(key []byte) {
	key = key[:min(len(key), MaxKeyBytes)]
	if len(s.samples) < maxSamples {
		s.samples = append(s.samples, bytes.Clone(key))
	} else if i := s.random.IntN(s.operations); i < maxSamples {
		s.samples[i] = append(s.samples[i][:0], key...)
	}
}

var errIdle = fault.New(fault.Conflict, "the range is no longer busy on this node")

// Choose ends the first phase. An error of kind Invalid says why no key divides the load.
func (s *Search) Choose() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.operations < minOperations {
		return errIdle
	}
	slices.SortFunc(s.samples, bytes.Compare)
	// Take the boundary between two different keys that is nearest to the median.
	n := len(s.samples)
	for off := 0; off < n/2; off++ {
		for _, i := range [...]int{n/2 - off, n/2 + off} {
			if !bytes.Equal(s.samples[i-1], s.samples[i]) {
				s.candidate, s.operations = separator(s.samples[i-1], s.samples[i]), 0
				return nil
			}
		}
	}
	if len(s.samples[n/2]) == MaxKeyBytes {
		return fault.New(fault.Invalid,
			"the keys of almost all requests have a common prefix that is too long for a range boundary")
	}
	return fault.New(fault.Invalid, "almost all requests start at the same key")
}

// separator returns the shortest prefix of b that is above a, which must be below b.
func separator(a, b []byte) []byte {
	n := 0
	for n < len(a) && a[n] == b[n] {
		n++
	}
	return b[:n+1]
}

// Result ends the second phase, and returns the split key. An error of kind Invalid says why a
// split would not help.
func (s *Search) Result() ([]byte, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	percent := func(n int) int { return 100 * n / s.operations }
	switch {
	case s.operations < minOperations:
		return nil, errIdle
	case percent(s.both) >= 10:
		return nil, fault.New(fault.Invalid, "%d %% of the requests would touch both halves", percent(s.both))
	case percent(s.bothWrites) >= 1 && 2*s.bothWrites > s.writes: // a transaction's reads outnumber its commit
		return nil, fault.New(fault.Invalid, "most transactions would touch both halves, and need two-phase commit")
	case percent(min(s.left, s.right)) < 25:
		return nil, fault.New(fault.Invalid,
			"%d %% of the requests would go to one half, because one key is hot or keys are written in order",
			percent(max(s.left, s.right)))
	}
	return s.candidate, nil
}
