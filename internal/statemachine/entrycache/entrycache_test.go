package entrycache

import (
	"slices"
	"testing"

	"pgregory.net/rapid"

	"github.com/almanacdb/almanac/internal/test/property"
)

// entry has a running number, so that two at the same index differ.
type entry struct{ number, size int }

func newEntries(maxBytes int) Cache[entry] {
	return New(nil, maxBytes, func(e entry) int { return e.size })
}

// TestEntries compares the cache with the log itself. The cache must hold a suffix of the log and
// stay within its limit, and returned slices must never change.
func TestEntries(t *testing.T) {
	property.Check(t, func(rt *rapid.T) {
		maxBytes := rapid.IntRange(0, 2000).Draw(rt, "max")
		r := newEntries(maxBytes)
		log := make([]entry, 10) // by index; the first ten were there before
		number := 0
		var got, was []entry
		rt.Repeat(map[string]func(*rapid.T){
			"put": func(rt *rapid.T) {
				at := len(log) - rapid.IntRange(0, min(5, len(log)-10)).Draw(rt, "back")
				var es []entry
				for range rapid.IntRange(0, 6).Draw(rt, "n") {
					number++
					es = append(es, entry{number, rapid.IntRange(0, 300).Draw(rt, "size")})
				}
				if r.Put(uint64(at), es); len(es) > 0 {
					log = append(log[:at:at], es...)
				}
			},
			"forget": func(rt *rapid.T) {
				if rapid.IntRange(0, 5).Draw(rt, "really") == 0 {
					r.Forget()
				}
			},
			"read": func(rt *rapid.T) {
				got = r.From(uint64(rapid.IntRange(0, len(log)).Draw(rt, "from")))
				was = slices.Clone(got)
			},
			"": func(rt *rapid.T) {
				first, ok := r.First()
				if !ok {
					first = uint64(len(log))
				}
				bytes := 0
				for i := range uint64(len(log) + 1) {
					held := r.From(i)
					if i < first || i == uint64(len(log)) {
						if held != nil {
							rt.Fatalf("%d entries from %d on, held from %d on", len(held), i, first)
						}
						continue
					}
					if !slices.Equal(held, log[i:]) {
						rt.Fatalf("from %d on: %v, want %v", i, held, log[i:])
					}
					bytes += log[i].size + overhead
				}
				if bytes != r.bytes || bytes > maxBytes {
					rt.Fatalf("%d bytes in memory, counted %d, allowed %d", bytes, r.bytes, maxBytes)
				}
				if !slices.Equal(got, was) {
					rt.Fatal("a slice changed after it was returned")
				}
			},
		})
	})
}

// If the log continues after a gap, as after a snapshot, all earlier entries are dropped.
func TestEntriesAfterAGap(t *testing.T) {
	for name, at := range map[string]uint64{"above": 20, "below": 5} {
		r := newEntries(1000)
		r.Put(10, []entry{{1, 1}, {2, 1}})
		r.Put(at, []entry{{3, 1}})
		if r.From(10) != nil || r.From(11) != nil || len(r.From(at)) != 1 || r.bytes != 1+overhead {
			t.Errorf("%s: %+v", name, r)
		}
	}
}

// share is a Share that a test can look into.
type share struct{ limit, used int }

func (s *share) Take(n int) bool {
	if s.used+n > s.limit {
		return false
	}
	s.used += n
	return true
}

func (s *share) Put(n int) { s.used -= n }

// The caches of many ranges stay within one shared budget, keep their newest entries, and release
// all memory.
func TestEntriesOfManyRangesShareMemory(t *testing.T) {
	const ranges = 1000
	s := &share{limit: 100_000}
	logs := make([]Cache[entry], ranges)
	for i := range logs {
		logs[i] = New(s, 10_000, func(e entry) int { return e.size })
	}
	for i := range uint64(50) {
		for j := range logs {
			logs[j].Put(10+i, []entry{{int(i), 100}})
		}
	}
	kept, held := 0, 0
	for i := range logs {
		kept += logs[i].bytes
		if from := logs[i].From(59); len(from) == 1 && from[0].number == 49 {
			held++
		}
	}
	if s.used > s.limit || kept != s.used {
		t.Errorf("%d of %d bytes are taken, the logs count %d", s.used, s.limit, kept)
	}
	if want := s.limit / (2 * (100 + overhead)); held < want {
		t.Errorf("%d logs have their newest entry, fewer than %d", held, want)
	}
	for i := range logs {
		logs[i].Forget()
	}
	if s.used != 0 {
		t.Errorf("%d bytes were not returned", s.used)
	}
}
