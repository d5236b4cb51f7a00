package chain

import (
	"cmp"
	"flag"
	"fmt"
	"runtime"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
	"github.com/almanacdb/almanac/internal/test/tier"
)

var (
	schedules = flag.Int("schedules", 0, "how many random schedules to run; 0: as many as the tier has")
	firstSeed = flag.Uint64("first", 1, "the seed of the first schedule")
	traced    = flag.Bool("steps", false, "show what happened in the first schedule that fails")
)

// step lets one thing happen somewhere.
func (w *world) step() {
	w.pass()
	p := w.peers[w.rng.IntN(len(w.peers))]
	up := p.machine != nil
	switch k := w.rng.IntN(1000); {
	case k < 400:
		w.deliver()
		for w.tamed && len(w.net) > 8 {
			w.deliver()
		}
	case k < 500:
		if up {
			w.turn(p)
		}
	case k < 700:
		if up {
			w.save(p)
		}
	case k < 730:
		for _, p := range w.peers {
			if p.machine != nil {
				w.propose(p)
			}
		}
	case k < 830:
		w.read(p)
	case k < 890:
		w.report(p)
	case k < 895:
		w.truncate(p)
	case k < 925:
		for _, p := range w.peers {
			if p.machine != nil {
				p.machine.Notice(w.now, replication.Tick{})
			}
		}
	case k < 955:
		if !w.calm || w.tamed || w.rng.IntN(4) == 0 {
			w.coordinate()
		}
	case k < 970:
		if up && !w.tamed {
			c := w.latest()
			if w.rng.IntN(4) == 0 {
				c = &w.records[w.rng.IntN(len(w.records))]
			}
			w.learn(p, c)
		}
	default:
		w.fault(p, k-970)
	}
	w.finishReads()
}

// fault lets something go wrong.
func (w *world) fault(p *peer, k int) {
	switch {
	case w.tamed || k >= 16 && p.machine == nil:
		if p.machine == nil {
			w.start(p)
		}
	case k < 3:
		if p.machine != nil {
			w.crash(p)
		}
	case k < 11:
		w.cut[p.id] = !w.cut[p.id]
	case k == 11:
		w.stops = p.id
	case k < 16:
		w.now = w.now.Add(time.Duration(w.rng.IntN(int(4 * time.Second)))) // everything is late
	}
}

func (w *world) propose(p *peer) {
	st := p.machine.Status()
	if !st.IsLeader || st.LastIndex > p.applied+6 {
		return
	}
	data := fmt.Sprint(p.id, " at ", w.now)
	if mark, err := p.machine.Propose(base.EntryCommand, []byte(data)); err != nil {
		w.fail("the head refuses a write: %v", err)
	} else {
		p.mine[mark] = true
	}
}

// settle ends all faults, but for a link that is cut at most, and demands that the chain becomes
// whole and goes on.
func (w *world) settle() {
	w.tamed, w.stops = true, 0
	clear(w.cut)
	if w.rng.IntN(2) == 0 {
		a, b := w.peers[w.rng.IntN(len(w.peers))].id, w.peers[w.rng.IntN(len(w.peers))].id
		w.apart[[2]base.ReplicaID{a, b}] = true
		w.apart[[2]base.ReplicaID{b, a}] = w.rng.IntN(2) == 0
		w.trace("nothing of %d reaches %d: %v", a, b, w.apart)
	}
	for range 200_000 {
		w.step()
		if w.whole() {
			return
		}
	}
	w.fail("the chain is not whole long after the last fault: %v", w.describe())
}

func (w *world) whole() bool {
	end := uint64(len(w.committed) + firstIndex)
	for _, r := range w.latest().Members {
		st := w.peer(r.Replica).status()
		if r.Role != base.RoleServing || !st.Active || st.Epoch != w.latest().Epoch || !st.Effective ||
			st.WaitsFor != 0 {
			return false
		}
		if st.Applied+6 < end { // writes go on
			return false
		}
	}
	return true
}

func (w *world) describe() string {
	var b strings.Builder
	for _, r := range w.latest().Members {
		p := w.peer(r.Replica)
		fmt.Fprintf(&b, "\n%+v: %+v", r, p.status())
		if p.machine != nil {
			fmt.Fprintf(&b, "\n   %+v", p.machine.place)
		}
	}
	return b.String()
}

// run runs one schedule and returns what went wrong.
func run(seed uint64, trace func(string, ...any)) (w *world, wrong string) {
	defer func() {
		switch cause := recover().(type) {
		case nil:
		case violation:
			wrong = string(cause)
		default:
			buf := make([]byte, 4000)
			wrong = fmt.Sprintf("panic: %v\n%s", cause, buf[:runtime.Stack(buf, false)])
		}
	}()
	w = newWorld(seed, 4)
	if trace != nil {
		w.trace = trace
	}
	for range 800 {
		w.step()
	}
	if seed%32 == 0 {
		w.settle()
	}
	return w, ""
}

// TestSchedules runs chains of real Machines through random schedules: crashes, saves whose
// completion is reported late, delayed, duplicated or lost messages and records, and any record
// that placement may legally write. All replicas must commit the same entries, every serving
// replica must have them, and no read may return older data than an earlier read.
func TestSchedules(t *testing.T) {
	n := uint64(cmp.Or(*schedules, tier.Size(t, 1000, 20_000)))
	var next atomic.Uint64
	var mu sync.Mutex
	var total counts
	var ran uint64
	var wg sync.WaitGroup
	for range runtime.GOMAXPROCS(0) {
		wg.Go(func() {
			for i := next.Add(1) - 1; i < n && !t.Failed(); i = next.Add(1) - 1 {
				w, wrong := run(*firstSeed+i, nil)
				if wrong != "" {
					t.Errorf("%s\nreplay: go test ./internal/statemachine/chain -run TestSchedules -first %d "+
						"-schedules 1 -steps", wrong, *firstSeed+i)
					if *traced {
						run(*firstSeed+i, t.Logf)
					}
					return
				}
				mu.Lock()
				ran++
				total.records += w.count.records
				total.dirty += w.count.dirty
				total.commits += w.count.commits
				total.clean += w.count.clean
				total.asked += w.count.asked
				total.stamped += w.count.stamped
				total.snapshots += w.count.snapshots
				mu.Unlock()
			}
		})
	}
	wg.Wait()
	t.Logf("%d schedules: %+v", ran, total)
}
