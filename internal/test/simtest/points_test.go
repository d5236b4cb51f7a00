package simtest

import (
	"cmp"
	"flag"
	"fmt"
	"strings"
	"testing"
	"testing/cryptotest"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/test/tier"
)

var (
	mostPoints = flag.Int("points", 60, "about how many deaths TestEveryPoint and TestEveryPointOfAChange try, and "+
		"ten times what TestEveryPointOfATransaction does; 0: at every point")
	onePoint = flag.String("point", "", "the one that TestEveryPoint tries, as a report names it")
)

// work is what goes on while a node dies.
type work string

const (
	mixed         work = "mixed"     // a bit of everything
	toRaft        work = "raft"      // keys change to raft
	toChain       work = "chain"     // and back
	transferring  work = "transfers" // transactions write several ranges
	mergingRanges work = "merge"     // two ranges merge
)

// death says when and how a node dies.
type death struct {
	while work // what goes on meanwhile
	node  base.NodeID
	// number of the node's point, counted from the creation of its replicas or from when the work
	// begins; 0 means never
	point int
	kill  bool // unsynced writes survive
	again int  // number of the point at which it dies again while it starts; 0 means never
}

// String returns the death in the form of the flag -point.
func (d death) String() string {
	how := "power"
	if d.kill {
		how = "kill"
	}
	return fmt.Sprintf("%s/%d/%d/%s/%d", d.while, d.node, d.point, how, d.again)
}

func parseDeath(s string) (d death, err error) {
	var how string
	_, err = fmt.Sscanf(strings.ReplaceAll(s, "/", " "), "%s %d %d %s %d", &d.while, &d.node, &d.point, &how, &d.again)
	d.kill = how == "kill"
	return d, err
}

// dieAt runs a workload on three nodes, one of which may die. It returns the points that the node
// passed. If the node dies, these are the points of its next start.
func dieAt(t *testing.T, d death, trace func(string)) (res Result, passed []string) {
	t.Helper()
	t.Run(d.String(), func(t *testing.T) {
		const seed = 3
		cryptotest.SetGlobalRandom(t, seed)
		cfg, workload := Config{
			Seed: seed, Nodes: 3, Small: true, Protocol: chosen(), Trace: trace,
		}, (*World).smallWorkload
		switch d.while {
		case toRaft, toChain:
			cfg.Protocol, cfg.KeysOnly, workload = base.ProtocolChain, true, (*World).changeWorkload
		case mergingRanges:
			cfg.Protocol, cfg.Merges, cfg.KeysOnly, workload = base.ProtocolRaft, true, true, (*World).mergeWorkload
		case transferring:
			// a small cluster has no catalogue, which routers need
			cfg.Small, cfg.Transfers, workload = false, true, (*World).transferWorkload
		}
		res = run(cfg, func(w *World) {
			w.manual = true
			passed = workload(w, d)
		})
	})
	return res, passed
}

// smallWorkload leaves one node behind until it needs a snapshot. A leader hands over, clients
// write and read keys, and events fall due and are acked.
func (w *World) smallWorkload(d death) (passed []string) {
	w.doom(d, &passed)
	w.after(900*time.Millisecond, func() { w.split(logical(keyName(1))) })
	w.after(1100*time.Millisecond, func() { w.partition([]base.NodeID{3}) })
	w.after(3100*time.Millisecond, func() { w.partition(nil) })
	w.after(3300*time.Millisecond, func() {
		for i := range w.ranges {
			for _, rep := range w.ranges[i].Replicas {
				if n := w.node(rep.Node); n.up {
					n.enter(func() { n.store.TransferLeadership(w.ranges[i].Range, 2) })
				}
			}
		}
	})
	w.runFor(4000 * time.Millisecond)
	return passed
}

// transferWorkload has clients change several ranges in their transactions, through all nodes.
func (w *World) transferWorkload(d death) (passed []string) {
	w.runFor(2500 * time.Millisecond) // until the accounts are in two ranges
	w.doom(d, &passed)
	w.runFor(100 * time.Millisecond)
	w.node(d.node).passed = nil
	w.runFor(3 * time.Second) // in which others end what the node has left
	return passed
}

// doom arms a node's death, and has the node start again after a while. passed gets the points that
// the node passes from now on, or if it dies, those of its last start. When it is back, another
// node is cut off for a while, so that the data of the first one matters.
func (w *World) doom(d death, passed *[]string) {
	n := w.node(d.node)
	survive := none
	if d.kill {
		survive = all
	}
	n.armed, n.survive = d.point, survive
	if d.point == 0 {
		n.passed = passed
	}
	// A dead node starts again after a while, or at once if it died while it started.
	var back func()
	lives := 1
	back = func() {
		if !n.up {
			delay := 300 * time.Millisecond
			if lives > 1 {
				delay = 10 * time.Millisecond
			}
			w.after(delay, func() {
				if lives == 1 && d.again != 0 {
					n.armed, n.survive = d.again, survive
				}
				if lives++; lives == 2 {
					other := w.node(d.node%2 + 1)
					if o := w.orderer(base.DefaultRange); o != nil && o != n {
						other = o
					}
					w.partition([]base.NodeID{other.id})
					w.after(1200*time.Millisecond, func() { w.partition(nil) })
				}
				*passed, n.passed = nil, passed
				n.start()
				n.passed = nil
			})
			w.after(delay+time.Millisecond, back)
			return
		}
		w.after(5*time.Millisecond, back)
	}
	back()
}

// A node crashes at each of its crash points, once by power loss and once by a kill, and restarts.
// All invariants must hold.
func TestEveryPoint(t *testing.T) {
	tier.Long(t)
	if *onePoint != "" {
		d, err := parseDeath(*onePoint)
		if err != nil {
			t.Fatal(err)
		}
		res, _ := dieAt(t, d, func(s string) { fmt.Println(s) })
		pointReport(t, d, res)
		return
	}
	var saving, others []death // at points of a save, and at all others
	for node := base.NodeID(1); node <= 3; node++ {
		d := death{while: mixed, node: node}
		res, passed := dieAt(t, d, nil)
		pointReport(t, d, res)
		if res.Counts.Installs == 0 || res.Counts.Acked == 0 || res.Counts.Truncations == 0 || res.Counts.Splits == 0 ||
			res.Counts.Writes < 10 {
			t.Fatalf("the workload does too little: %+v", res.Counts)
		}
		t.Logf("node %d: %d points", node, len(passed))
		for i, name := range passed {
			list := &others
			if strings.HasPrefix(name, "log ") || strings.HasPrefix(name, "state ") ||
				strings.HasPrefix(name, "send ack") {
				list = &saving
			}
			*list = append(*list, death{while: mixed, node: node, point: i + 1},
				death{while: mixed, node: node, point: i + 1, kill: true})
		}
	}
	t.Logf("%d deaths in saves, %d others", len(saving), len(others))
	tried := 0
	for _, list := range [][]death{saving, others} {
		step := 1
		if *mostPoints > 0 {
			step = max(1, 2*len(list) / *mostPoints) | 1 // odd, so that both kinds of death are used
		}
		for i := 0; i < len(list) && !t.Failed(); i += step {
			d := list[i]
			res, wayBack := dieAt(t, d, nil)
			pointReport(t, d, res)
			tried++
			if i%(50*step) != 25*step {
				continue
			}
			for d.again = 1; d.again <= len(wayBack) && !t.Failed(); d.again++ {
				res, _ := dieAt(t, d, nil)
				pointReport(t, d, res)
				tried++
			}
		}
	}
	t.Logf("%d deaths tried", tried)
}

// Transactions write several ranges, while a node that coordinates some of them and leads some of
// their ranges crashes at each of its crash points. Each transaction must take effect entirely or
// not at all, and leave no lock.
func TestEveryPointOfATransaction(t *testing.T) {
	tier.Long(t)
	if *onePoint != "" {
		return // TestEveryPoint tries it
	}
	var deaths []death
	for node := base.NodeID(1); node <= 3; node++ {
		d := death{while: transferring, node: node}
		res, passed := dieAt(t, d, nil)
		pointReport(t, d, res)
		if res.Counts.Transferred < 20 {
			t.Fatalf("the workload does too little: %+v", res.Counts)
		}
		for i := range passed {
			d.point, d.kill = i+1, !d.kill
			deaths = append(deaths, d)
		}
	}
	tryDeaths(t, deaths, (*mostPoints+9)/10) // each takes ten times as long as those of the other tests
}

// tryDeaths tries about so many deaths of a list; 0: all.
func tryDeaths(t *testing.T, deaths []death, most int) {
	step := 1
	if most > 0 {
		step = max(1, len(deaths)/most) | 1 // odd, so that both kinds of death are used
	}
	for i := 0; i < len(deaths) && !t.Failed(); i += step {
		res, _ := dieAt(t, deaths[i], nil)
		pointReport(t, deaths[i], res)
	}
	t.Logf("%d deaths, of which each %d. was tried", len(deaths), step)
}

func pointReport(t *testing.T, d death, res Result) {
	t.Helper()
	if deaths := min(d.point, 1) + min(d.again, 1); len(res.Violations) == 0 && res.Counts.PointCrashes != deaths {
		t.Errorf("%v: %d deaths, not %d", d, res.Counts.PointCrashes, deaths)
	}
	if len(res.Violations) > 0 {
		tail := res.Tail[max(0, len(res.Tail)-told):]
		t.Errorf("%s\nreplay: go test ./internal/test/simtest -run TestEveryPoint -point %v -protocol %v\n%s",
			strings.Join(res.Violations, "\n"), d, cmp.Or(chosen(), base.ProtocolRaft), strings.Join(tail, "\n"))
	}
}
