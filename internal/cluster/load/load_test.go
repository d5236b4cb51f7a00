package load

import (
	"fmt"
	"math/rand/v2"
	"strings"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
)

func TestRateIgnoresSmallChanges(t *testing.T) {
	var r Rate
	now := clock.Mono(time.Minute)
	if again := r.Update(now, 0); again != 0 {
		t.Errorf("an idle range needs an update at %v", again)
	}
	r.Update(now, 1)
	for _, step := range []struct{ perSecond, want uint64 }{
		{12_345, 12_000}, {13_100, 12_000}, {11_000, 12_000}, {13_400, 13_000}, {7, 7}, {0, 0},
	} {
		var again clock.Mono
		for range window / time.Second {
			now = now.Add(time.Second)
			again = r.Update(now, step.perSecond)
		}
		if r.PerSecond != step.want || (again == 0) != (step.want == 0) {
			t.Errorf("at %d operations per second, the rate is %d and the next update is at %v; want a rate of %d",
				step.perSecond, r.PerSecond, again, step.want)
		}
	}
}

func TestRateShowsALoneOperation(t *testing.T) {
	var r Rate
	again := r.Update(clock.Mono(time.Minute), 1)
	for _, want := range []uint64{1, 0} {
		again = r.Update(again.Add(300*time.Millisecond), 0)
		if r.PerSecond != want {
			t.Errorf("the rate is %d, want %d", r.PerSecond, want)
		}
	}
}

func TestSearch(t *testing.T) {
	random := rand.New(rand.NewPCG(1, 2))
	key := func(n int) base.Span { return base.PointSpan(fmt.Appendf(nil, "key/%05d", n)) }
	uniform := func(int) ([]base.Span, bool) { return []base.Span{key(random.IntN(1000))}, true }
	transfer := []base.Span{key(0), key(999)}
	every := func(n int, spans ...base.Span) func(int) ([]base.Span, bool) {
		return func(i int) ([]base.Span, bool) {
			if i%n == 0 {
				return spans, true
			}
			other, _ := uniform(i)
			return other, false
		}
	}
	const operations = 5000
	for _, x := range []struct {
		name      string
		operation func(i int) (spans []base.Span, write bool)
		refusal   string
	}{
		{"uniform keys", uniform, ""},
		{"one key", every(1, key(7)), "start at the same key"},
		{"a long common prefix", func(i int) ([]base.Span, bool) {
			return []base.Span{base.PointSpan(fmt.Appendf(nil, "%0*d", 2*MaxKeyBytes, i))}, true
		}, "common prefix"},
		{"mostly one key", func(i int) ([]base.Span, bool) {
			if i%10 == 0 {
				return uniform(i)
			}
			return []base.Span{key(500)}, true
		}, "one key is hot"},
		{"sequential inserts", func(i int) ([]base.Span, bool) { return []base.Span{key(i)}, true }, "written in order"},
		{"frequent transfers", every(8, transfer...), "requests would touch both halves"},
		{"transfers after many reads", every(20, transfer...), "two-phase commit"},
		{"rare transfers", every(200, transfer...), ""},
	} {
		var m Meter
		s := m.BeginSearch()
		if m.BeginSearch() != nil {
			t.Fatal("two searches run at once")
		}
		observe := func(from int) {
			for i := range operations {
				s.Observe(x.operation(from + i))
			}
		}
		observe(0)
		var split []byte
		err := s.Choose()
		if err == nil {
			observe(operations)
			split, err = s.Result()
		}
		switch {
		case x.refusal == "" && (err != nil || string(split) < "key/004" || string(split) > "key/006"):
			t.Errorf("%s: the split key is %q, error %v", x.name, split, err)
		case x.refusal != "" && (fault.KindOf(err) != fault.Invalid || !strings.Contains(err.Error(), x.refusal)):
			t.Errorf("%s: the split key is %q, error %v; want %q", x.name, split, err, x.refusal)
		}
	}
}

// A search that has seen few operations, for example because the leader changed, blames no key.
func TestSearchOfIdleRange(t *testing.T) {
	s := newSearch()
	s.Observe([]base.Span{base.PointSpan([]byte("a"))}, true)
	if err := s.Choose(); fault.KindOf(err) != fault.Conflict {
		t.Errorf("got %v", err)
	}
}

func BenchmarkCount(b *testing.B) {
	var m Meter
	b.RunParallel(func(pb *testing.PB) {
		for pb.Next() {
			if m.Count(); m.Search() != nil {
				b.Error("a search is in progress")
			}
		}
	})
}
