package allocator

import (
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// simulated is a cluster that does what the planner wants. A second passes between two looks, and a
// new replica has caught up at the second look after its order.
type simulated struct {
	*View
	t     *testing.T
	now   clock.Mono
	next  base.NodeID
	down  map[base.NodeID]bool
	steps int // changes of members and leaders so far
}

func simulate(t *testing.T, nodes, ranges int) *simulated {
	s := &simulated{View: view(t, 0), t: t, now: minute, next: 1, down: make(map[base.NodeID]bool)}
	s.DownAfter = 20 * time.Second
	for range nodes {
		s.join()
	}
	for i := range base.RangeID(ranges) {
		d := catalogue.NewRange(10+i, keys.PartitionSpan(7, base.Partition(i), base.Partition(i+1)), 0, 7,
			[]base.NodeID{1})
		s.hold(t, d)
		s.set(1, Replica{Range: d.Range, Replica: 1, IsLeader: true, Term: 1, ConfigEpoch: 1, SpanEpoch: 1})
	}
	return s
}

func (s *simulated) join() {
	d := base.NodeDescriptor{Node: s.next, Peer: "a:1"}
	if err := s.Catalogue.Put(catalogue.NodeKey(d.Node),
		catalogue.NodeTable.Encode(&catalogue.Node{NodeDescriptor: d})); err != nil {
		s.t.Fatal(err)
	}
	n := s.Report(d.Node, true, nil, nil)
	n.LastHeard, n.Capacity = s.now, Capacity{DiskTotal: 1 << 40, DiskFree: 1 << 39}
	s.next++
}

// second lets a second pass. It returns how much the planner had to do.
func (s *simulated) second() int {
	s.now = s.now.Add(time.Second)
	for id, n := range s.Nodes {
		if !s.down[id] {
			n.LastHeard = s.now
		}
	}
	s.elect()
	look, before := s.Pass(s.now), s.steps
	for from, transfers := range look.Leaders() {
		for _, m := range transfers {
			s.lead(from, m.Range, false)
			s.lead(s.Catalogue.Range(m.Range).NodeOf(m.To), m.Range, true)
			s.Moved[m.Range] = Moved{To: m.To, At: s.now}
			s.steps++
		}
	}
	for _, x := range look.Members() {
		s.change(x)
	}
	return s.steps - before
}

func (s *simulated) lead(id base.NodeID, r base.RangeID, leads bool) {
	x := s.replica(id, r)
	x.Range, x.IsLeader = r, leads
	s.set(id, x)
}

// elect gives each range a leader if a majority of its voters lives.
func (s *simulated) elect() {
	for _, d := range s.Catalogue.Ranges.All() {
		var voters, living []base.NodeID
		led := false
		for _, r := range d.Replicas {
			if r.Role != base.RoleVoter {
				continue
			}
			voters = append(voters, r.Node)
			if !s.down[r.Node] {
				living, led = append(living, r.Node), led || s.replica(r.Node, d.Range).IsLeader
			}
		}
		for _, id := range voters {
			if s.down[id] {
				s.lead(id, d.Range, false)
			}
		}
		if !led && len(living) > len(voters)/2 {
			s.lead(living[0], d.Range, true)
		}
	}
}

// change carries out a change of members, and checks that it costs the range no voter that
// seems alive.
func (s *simulated) change(x Change) {
	d := *s.Catalogue.Range(x.Range)
	c := replication.Configuration{Epoch: d.ConfigEpoch, Members: d.Replicas}
	next, ok := c.After(&x.Change)
	if !ok {
		s.t.Fatalf("%v cannot follow %v (%s)", x.Members, d.Replicas, x.Reason)
	}
	if next.Joint() {
		next = replication.Configuration{Epoch: next.Epoch + 1, Members: next.Settled()}
	}
	voters := func(list []base.ReplicaDescriptor) (n int) {
		for _, r := range list {
			if r.Role == base.RoleVoter && s.Alive(r.Node, s.now) {
				n++
			}
		}
		return n
	}
	if was, is := voters(d.Replicas), voters(next.Members); is < was {
		s.t.Fatalf("range %d loses voters: %v after %v (%s)", d.Range, next.Members, d.Replicas, x.Reason)
	}
	s.steps++
	for _, r := range d.Replicas {
		if !slices.ContainsFunc(next.Members, func(o base.ReplicaDescriptor) bool { return o.Replica == r.Replica }) {
			s.Report(r.Node, false, nil, []base.RangeID{d.Range})
		}
	}
	d.ConfigEpoch, d.Replicas = next.Epoch, next.Members
	for _, r := range next.Members {
		d.NextReplica = max(d.NextReplica, r.Replica+1)
		has := s.replica(r.Node, d.Range)
		s.set(r.Node, Replica{
			Range: d.Range, Replica: r.Replica, IsLeader: has.IsLeader, Term: 1, ConfigEpoch: next.Epoch, SpanEpoch: 1,
		})
	}
	s.hold(s.t, d)
}

// steady waits until the planner has nothing to do, and checks that it has done all it should.
func (s *simulated) steady(what string) {
	s.t.Helper()
	limit, quiet := s.steps+20*s.Catalogue.Ranges.Len()+1000, 0
	for quiet < 30 { // longer than any timer
		if quiet++; s.second() > 0 {
			quiet = 0
		}
		if s.steps > limit {
			s.t.Fatalf("%s: the planner never ends", what)
		}
	}
	var replicas, leaders []int
	status := s.Status(s.now)
	for id, n := range status {
		if n.State == Up {
			replicas, leaders = append(replicas, int(n.Ranges)), append(leaders, int(n.Leaders))
		} else if len(status) > 3 && n.Ranges > 0 {
			s.t.Errorf("%s: node %d is %s and has %d replicas", what, id, n.State, n.Ranges)
		}
	}
	total := 0
	for _, d := range s.Catalogue.Ranges.All() {
		total += len(d.Replicas)
		if want := min(3, len(replicas)); len(d.Replicas) != want {
			s.t.Errorf("%s: range %d is on %v", what, d.Range, d.Replicas)
		}
	}
	for _, x := range []struct {
		what string
		n    []int
		most int
	}{
		{"replicas", replicas, slack(total, len(replicas))},
		{"leaders", leaders, slack(s.Catalogue.Ranges.Len(), len(leaders))},
	} {
		if low, high := slices.Min(x.n), slices.Max(x.n); high-low > x.most {
			s.t.Errorf("%s: nodes have %d to %d %s, and may differ by %d", what, low, high, x.what, x.most)
		}
	}
	s.t.Logf("%s: %d nodes have %d to %d replicas; %d steps so far",
		what, len(replicas), slices.Min(replicas), slices.Max(replicas), s.steps)
}

// A cluster grows from one node. Every node gets its share, and then nothing moves any more.
func TestSpread(t *testing.T) {
	s := simulate(t, 1, 200)
	s.steady("one node")
	for _, join := range []int{2, 1, 1, 10} {
		for range join {
			s.join()
		}
		s.steady("nodes joined")
	}
	s.order(t, catalogue.Drain{Node: 3})
	s.steady("a node is drained")
	s.down[1] = true
	s.steady("a node died")
	s.down[1] = false
	s.steady("it came back")
	s.Catalogue.Delete(base.PointSpan(catalogue.DrainKey(3)))
	s.steady("the drain ended")
}

// Nodes die, flap, join and are drained in random order while the planner works.
func TestPlanUnderFaults(t *testing.T) {
	for seed := range uint64(8) {
		rng := rand.New(rand.NewPCG(seed, 1))
		s := simulate(t, 5, 40)
		if seed%2 == 1 {
			s.scanLimit = 7 // as in a cluster of many ranges
		}
		s.steady("the start")
		for range 300 {
			id := 1 + base.NodeID(rng.IntN(int(s.next)-1))
			switch rng.IntN(12) {
			case 0:
				if len(s.down) == 0 {
					s.down[id] = true
				}
			case 1, 2:
				clear(s.down)
			case 3:
				if s.next < 10 {
					s.join()
				}
			case 4:
				if d := (catalogue.Drain{Node: id}); s.MayDrain(d, s.now) == nil {
					s.order(t, d)
				}
			case 5:
				s.Catalogue.Delete(base.PointSpan(catalogue.DrainKey(id)))
			}
			s.second()
		}
		clear(s.down)
		s.steady("the end")
	}
}

// A user's request moves a replica, and then ends as completed.
func TestMove(t *testing.T) {
	for _, crossed := range []bool{false, true} {
		s := simulate(t, 5, 1)
		s.steady("the start")
		d := s.Catalogue.Range(10)
		var free []base.NodeID
		for id := base.NodeID(1); id <= 5; id++ {
			if _, member := d.ReplicaOn(id); !member {
				free = append(free, id)
			}
		}
		from, to := d.Replicas[1].Node, free[0]
		if crossed { // the range had begun to move to another node when the order came
			s.change(Change{
				Range: 10, Change: replication.Change{
					Epoch: d.ConfigEpoch, Members: arriving(d, s.Pass(s.now).hosts[free[1]]),
				},
			})
		}
		s.move(t, catalogue.Move{Range: 10, From: from, To: to})
		for n := 0; ; n++ {
			if ended, cause := s.Pass(s.now).Ended(); len(ended) > 0 {
				if cause[0] != "" {
					t.Errorf("the move ended: %s", cause[0])
				}
				break
			}
			if s.second(); n > 10 {
				t.Fatalf("range 10 stays on %v", s.Catalogue.Range(10).Replicas)
			}
		}
		d = s.Catalogue.Range(10)
		_, left := d.ReplicaOn(from)
		if _, there := d.ReplicaOn(to); left || !there || len(d.Replicas) != 3 {
			t.Errorf("from %d to %d: %v", from, to, d.Replicas)
		}
	}
}

// A new placement term does not yet know which nodes are alive. It must not abandon requested moves
// for that reason.
func TestNewTermKeepsRequestedMoves(t *testing.T) {
	v := view(t, 3, 1)
	v.hold(t, catalogue.NewRange(10, keys.PartitionSpan(7, 0, 1), 0, 7, []base.NodeID{1, 2, 3}))
	v.move(t, catalogue.Move{Range: 10, To: 2})
	v.Since = minute
	if ended, cause := v.Pass(minute).Ended(); len(ended) > 0 {
		t.Errorf("only node 1 has reported: %v, %v", ended, cause)
	}
	v.Since = 0
	if ended, _ := v.Pass(minute).Ended(); len(ended) != 1 {
		t.Errorf("node 2 is silent, but the order stands")
	}
}

func TestBalancingPausesAfterALiveNodeHasCountedAsDead(t *testing.T) {
	for _, restarted := range []bool{false, true} {
		v := sleepingView(t, 30) // node 1 leads all ranges
		v.Nodes[3].LastHeard = 0
		v.Pass(minute)
		if v.Nodes[3].LastHeard = minute; restarted {
			v.Nodes[3].Process.Starts++
		}
		if moves := len(v.Pass(minute).Leaders()) > 0; moves != restarted {
			t.Errorf("restarted: %v, but leaders move: %v", restarted, moves)
		}
		later := minute.Add(calmDelay)
		for _, n := range v.Nodes {
			n.LastHeard = later
		}
		if len(v.Pass(later).Leaders()) == 0 {
			t.Errorf("restarted: %v, and balancing does not resume", restarted)
		}
	}
}

func TestBalancingWaitsForIncompleteTransfers(t *testing.T) {
	v := sleepingView(t, 6*maxTransfers) // node 1 leads all ranges
	first := v.Pass(minute).Leaders()[1]
	v.Moved = make(map[base.RangeID]Moved)
	for _, x := range first {
		v.Moved[x.Range] = Moved{To: x.To, At: minute}
	}
	if next := v.Pass(minute).Leaders()[1]; len(first) != maxTransfers || len(next) != 0 {
		t.Fatalf("two passes request %d and %d transfers", len(first), len(next))
	}
	done := first[0]
	v.set(1, Replica{Range: done.Range, Replica: 1, Term: 8, Last: 10})
	v.set(base.NodeID(done.To), Replica{Range: done.Range, Replica: done.To, IsLeader: true, Term: 8, Last: 10})
	if next := v.Pass(minute).Leaders()[1]; len(next) != 1 {
		t.Errorf("one transfer has completed, and a pass requests %d", len(next))
	}
}
