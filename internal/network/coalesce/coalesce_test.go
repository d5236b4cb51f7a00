package coalesce

import (
	"slices"
	"sync"
	"sync/atomic"
	"testing"
)

func take[K comparable, T comparable](t *testing.T, q *Queue[K, T], key K, want ...T) {
	t.Helper()
	if got := q.Take(key); !slices.Equal(got, want) || (got == nil) != (want == nil) {
		t.Fatalf("took %v, not %v", got, want)
	}
}

// Items that arrive while a message is in flight share the next one. Other keys do not wait.
func TestItemsShareTheNextMessage(t *testing.T) {
	var q Queue[string, int]
	if !q.Add("a", 1) {
		t.Fatal("the first item has no sender")
	}
	take(t, &q, "a", 1)
	if q.Add("a", 2) || q.Add("a", 3) {
		t.Fatal("a second sender")
	}
	if !q.Add("b", 9) {
		t.Fatal("another key waits")
	}
	take(t, &q, "a", 2, 3)
	take(t, &q, "b", 9)
	take[string, int](t, &q, "a")
	if !q.Add("a", 4) {
		t.Fatal("nobody sends after the sender has ended")
	}
	take(t, &q, "a", 4)
	take[string, int](t, &q, "a")
	take[string, int](t, &q, "b")
	if len(q.keys) != 0 {
		t.Errorf("%d keys stay without a sender", len(q.keys))
	}
}

// A key may have several senders, each of which takes the items that are waiting at that time.
func TestSeveralSenders(t *testing.T) {
	q := Queue[int, int]{Senders: 2}
	for i, want := range []bool{true, true, false, false} {
		if q.Add(0, i) != want {
			t.Fatalf("item %d: the caller sends: %v", i, !want)
		}
	}
	take(t, &q, 0, 0, 1, 2, 3)
	take[int, int](t, &q, 0) // the other sender finds nothing
	if !q.Add(0, 4) || q.Add(0, 5) {
		t.Fatal("one sender of two has ended: there is room for just one")
	}
	take(t, &q, 0, 4, 5)
}

// A batch stays within the limit, but a single item above the limit is sent alone.
func TestBatchesAreLimited(t *testing.T) {
	q := Queue[int, int]{Weigh: func(n int) int { return n }, Limit: 10}
	for _, n := range []int{4, 6, 1, 50, 3, 3, 3, 3} {
		q.Add(0, n)
	}
	take(t, &q, 0, 4, 6)
	take(t, &q, 0, 1)
	take(t, &q, 0, 50)
	take(t, &q, 0, 3, 3, 3)
	take(t, &q, 0, 3)
	take[int, int](t, &q, 0)
}

// A batch belongs to its sender: items that are added later do not overwrite it.
func TestBatchIsNotSharedWithTheQueue(t *testing.T) {
	q := Queue[int, int]{Weigh: func(int) int { return 1 }, Limit: 2}
	for i := range 5 {
		q.Add(0, i)
	}
	first := append(q.Take(0), 77)
	second := q.Take(0)
	q.Add(0, 5)
	if !slices.Equal(first, []int{0, 1, 77}) || !slices.Equal(second, []int{2, 3}) {
		t.Errorf("%v, %v", first, second)
	}
	take(t, &q, 0, 4, 5)
}

// Whatever the goroutines do, each item is sent once, in the order of its own goroutine, and
// never by more senders than allowed.
func TestEachItemIsSentOnce(t *testing.T) {
	type item struct{ from, n int }
	for _, senders := range []int{1, 3} {
		q := Queue[int, item]{Senders: senders, Weigh: func(item) int { return 1 }, Limit: 7}
		var sending [2]atomic.Int32
		var mu sync.Mutex
		seen := make(map[item]int)
		last := make(map[int]int)
		send := func(key int) {
			for batch := q.Take(key); batch != nil; batch = q.Take(key) {
				if n := sending[key].Add(1); int(n) > senders {
					t.Errorf("%d senders of one key", n)
				}
				mu.Lock()
				for _, i := range batch {
					if seen[i]++; senders == 1 && i.n < last[i.from] {
						t.Errorf("item %d of goroutine %d overtook %d", i.n, i.from, last[i.from])
					}
					last[i.from] = i.n
				}
				mu.Unlock()
				sending[key].Add(-1)
			}
		}
		var work sync.WaitGroup
		for g := range 16 {
			work.Go(func() {
				for n := range 500 {
					if key := g % 2; q.Add(key, item{g, n}) {
						if (g/2+n)%2 == 0 {
							send(key)
						} else {
							work.Go(func() { send(key) })
						}
					}
				}
			})
		}
		work.Wait()
		if len(seen) != 16*500 || len(q.keys) != 0 {
			t.Errorf("%d items were sent, %d keys are left", len(seen), len(q.keys))
		}
		for i, n := range seen {
			if n != 1 {
				t.Errorf("%v was sent %d times", i, n)
			}
		}
	}
}
