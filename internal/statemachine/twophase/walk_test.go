package twophase_test

import (
	"cmp"
	"flag"
	"fmt"
	"math/rand/v2"
	"runtime"
	"runtime/debug"
	"slices"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
	"github.com/almanacdb/almanac/internal/statemachine/twophase"
	"github.com/almanacdb/almanac/internal/test/memengine"
	"github.com/almanacdb/almanac/internal/test/tier"
)

var (
	walks    = flag.Int("walks", 0, "how many walks TestWalk takes")
	walkSeed = flag.Uint64("walk", 0, "the first walk; with -walks 1 it is shown step by step")
)

// A walk runs transactions on a few ranges in a random order of steps, with the real commands and
// the real Coordinator and Recovery. Messages are lost, duplicated and reordered. Coordinators
// crash, and clients retry through other coordinators. Ranges split, restart, change leaders and
// compact their history, and a keyspace is deleted. At the end, the versions of the keys must
// explain every response that a client received.
func TestWalk(t *testing.T) {
	broken, count := take(*walkSeed, uint64(cmp.Or(*walks, tier.Size(t, 500, 2000))))
	if len(broken) > 0 {
		t.Fatal(strings.Join(broken, "\n"))
	}
	t.Log(count)
}

// take takes n walks. It returns the first one that went wrong on each processor, and counts what
// has happened.
func take(first, n uint64) (broken []string, count map[string]int) {
	next, end := atomic.Uint64{}, first+n
	next.Store(first)
	var mu sync.Mutex
	count = map[string]int{}
	var walkers sync.WaitGroup
	for range runtime.GOMAXPROCS(0) {
		walkers.Go(func() {
			own := map[string]int{}
			for seed := next.Add(1) - 1; seed < end; seed = next.Add(1) - 1 {
				w := newWorld(seed, own)
				w.shown = n == 1
				if w.walkAndRecover(); w.bad != "" {
					next.Store(end) // the others end too
					mu.Lock()
					broken = append(broken,
						fmt.Sprintf("walk %d: %s\n"+
							"replay: go test ./internal/statemachine/twophase -run TestWalk -walks 1 -walk %d\n%s",
							seed, w.bad, seed, strings.Join(w.steps, "\n")))
					mu.Unlock()
					return
				}
			}
			mu.Lock()
			defer mu.Unlock()
			for what, times := range own {
				count[what] += times
			}
		})
	}
	walkers.Wait()
	return broken, count
}

// walkAndRecover reports a panic as a violation, so that the failure names the walk.
func (w *world) walkAndRecover() {
	defer func() {
		if r := recover(); r != nil {
			w.bad = fmt.Sprintf("panic: %v\n%s", r, debug.Stack())
		}
	}()
	w.walk()
}

// tick is the time between two timestamps of the oracle. A request number's millisecond has a few.
const tick = base.Timestamp(1 << (base.LogicalBits - 1))

// span is a range of the world.
type span struct {
	state    *command.State
	book     twophase.TxnTable
	tries    mvcc.RequestLog
	known    mvcc.RangeRequestLog
	promised base.Timestamp // a read was allowed up to here
	term     int
	gone     bool // destroyed
	empty    bool // once it was closed, it said that nothing is left
}

type world struct {
	r        *rand.Rand
	view     storage.View
	now      base.Timestamp
	moment   int // counts what clients see
	ranges   []*span
	flying   []func() // messages, answers and whatever else may happen next
	requests []*request
	readings []reading
	seen     happened
	deleted  base.KeyspaceID // will be deleted; 0: none
	ordered  bool            // the group gets events of an ordering key one after another
	calm     bool            // nothing fails any more
	shown    bool
	steps    []string
	bad      string
	count    map[string]int
}

const (
	shop   = base.KeyspaceID(3)
	inShop = "xy"
	all    = "abcde" + inShop
)

// points has the spans of the keys, by their only letter.
var points = func() (points [128]base.Span) {
	for _, k := range all {
		ks := base.DefaultKeyspace
		if strings.ContainsRune(inShop, k) {
			ks = shop
		}
		points[k] = base.PointSpan(keys.User(ks, []byte(string(k))))
	}
	return points
}()

func point(k string) base.Span { return points[k[0]] }

func logical(k string) []byte { return points[k[0]].Start }

func newWorld(seed uint64, count map[string]int) *world {
	w := &world{
		r: rand.New(rand.NewPCG(seed, 1)), view: memengine.New(memengine.Options{}).NewBatch(true),
		now: base.TimestampAt(1000), count: count,
	}
	whole := keys.KeyspaceSpan(base.DefaultKeyspace)
	cuts := [][]byte{whole.Start, logical("b"), logical("d"), whole.End}
	if w.r.IntN(2) == 0 {
		cuts = slices.Delete(cuts, 1, 2)
	}
	for i := range cuts[1:] {
		w.add(base.DefaultKeyspace, base.Span{Start: cuts[i], End: cuts[i+1]})
	}
	w.add(shop, keys.KeyspaceSpan(shop))
	w.addTopic()
	return w
}

func (w *world) add(ks base.KeyspaceID, s base.Span) {
	w.ranges = append(w.ranges, &span{state: &command.State{
		Descriptor:   base.RangeDescriptor{Range: base.RangeID(len(w.ranges) + 2), SpanEpoch: 1, Keyspace: ks, Span: s},
		FeatureLevel: command.Level,
	}})
}

func (w *world) log(format string, args ...any) {
	if w.shown {
		w.steps = append(w.steps, fmt.Sprintf("%d ", w.now/tick)+fmt.Sprintf(format, args...))
	}
}

func (w *world) fail(format string, args ...any) {
	if w.bad == "" {
		w.bad = fmt.Sprintf(format, args...)
	}
}

func (w *world) fetch() base.Timestamp { w.now += tick; return w.now }

func (w *world) fly(f func()) { w.flying = append(w.flying, f) }

// chance is true once in n times, and never while the world is calm.
func (w *world) chance(n int) bool { return !w.calm && w.r.IntN(n) == 0 }

func (w *world) owner(key []byte) *span {
	for _, r := range w.ranges {
		if r.state.Descriptor.Span.ContainsKey(key) {
			return r
		}
	}
	panic("nobody owns a key")
}

func (w *world) step() {
	i := w.r.IntN(len(w.flying))
	f := w.flying[i]
	w.flying[i] = w.flying[len(w.flying)-1]
	w.flying = w.flying[:len(w.flying)-1]
	f()
}

func (w *world) walk() {
	for _, r := range w.ranges {
		r.known = r.tries.Above(r.state.LastTimestamp)
	}
	w.deleted = []base.KeyspaceID{0, 0, base.DefaultKeyspace, shop}[w.r.IntN(4)]
	for n := 100 + w.r.IntN(400); n > 0 && w.bad == ""; n-- {
		switch x := w.r.IntN(60); {
		case x == 0 && len(w.requests) < 9, len(w.requests) < 2:
			w.client()
		case x < 4:
			w.look(w.pick(1)[0])
		case x < 9:
			w.disturb()
		case x == 9:
			w.handOut()
		case x == 10 && w.r.IntN(4) == 0:
			w.plainEvents()
		case x == 11 && w.r.IntN(4) == 0:
			w.reset()
		case x == 12:
			w.decide()
		case x == 13 && w.r.IntN(4) == 0:
			w.list()
		case len(w.flying) > 0:
			w.step()
		}
	}
	w.end()
	w.judge()
}

// end lets everything come to an end, and finishes what dead coordinators have left.
func (w *world) end() {
	w.calm = true
	for round := 0; w.bad == ""; round++ {
		for n := 0; len(w.flying) > 0 && w.bad == ""; n++ {
			if w.step(); n > 20_000 {
				w.fail("it does not come to an end")
			}
		}
		left := false
		for _, r := range w.ranges {
			for _, h := range r.book.PreparedBefore(base.MaxTimestamp) {
				if !r.gone {
					left = true
					w.recover(&h)
				}
			}
		}
		if !left {
			break
		}
		if round > 20 {
			w.fail("locks or records stay")
		}
	}
	w.now += 100 * tick
	for _, r := range w.ranges {
		for w.writeTombstone(r) {
		}
		if r.gone || w.bad != "" {
			continue
		}
		w.apply(r, command.Header{
			Kind: command.KindSweepAttempts, SpanEpoch: r.state.Descriptor.SpanEpoch, Time: w.now,
		}, &twophase.Sweep{})
		if r.state.HasLocks() {
			w.fail("range %d counts %d locks", r.state.Descriptor.Range, r.state.Locks)
		}
	}
	for _, family := range []keys.Family{keys.FamilyLock, keys.FamilyTxn, keys.FamilyIntent} {
		w.nothingLeft(family)
	}
}
