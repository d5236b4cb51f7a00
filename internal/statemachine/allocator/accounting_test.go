package allocator

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

// again returns a view that learns at once what v has learned step by step.
func (v *View) again(t *testing.T) *View {
	t.Helper()
	f := NewView(v.Since, v.DeadAfter)
	f.Settings = v.Settings
	for _, d := range v.Catalogue.Ranges.All() {
		f.hold(t, *d)
	}
	for _, d := range v.Catalogue.Drains.All() {
		f.order(t, *d)
	}
	for _, m := range v.Catalogue.Moves.All() {
		f.move(t, *m)
	}
	for _, n := range v.Catalogue.Nodes.All() {
		f.node(t, *n)
	}
	for id, n := range v.Nodes {
		m := f.Report(id, true, v.held(id), nil)
		m.LastHeard, m.Capacity = n.LastHeard, n.Capacity
	}
	maps.Copy(f.Moved, v.Moved)
	return f
}

// held returns the replicas that a node has reported, by range.
func (v *View) held(id base.NodeID) (list []Replica) {
	for _, r := range slices.Sorted(maps.Keys(v.Nodes[id].holds)) {
		list = append(list, v.replica(id, r))
	}
	return list
}

func (v *View) node(t *testing.T, d catalogue.Node) {
	t.Helper()
	if err := v.Catalogue.Put(catalogue.NodeKey(d.Node), catalogue.NodeTable.Encode(&d)); err != nil {
		t.Fatal(err)
	}
}

// summary says all that a look has counted and found, and what each node should change. A look may
// see only a few ranges, so summary looks until all were seen.
func (v *View) summary(now clock.Mono) (s string) {
	p := v.Pass(now)
	for rounds := 0; rounds < 2; p = v.Pass(now) { // the first round may have begun in the middle
		if v.scanCursor == nil {
			rounds++
		}
	}
	for _, id := range slices.Sorted(maps.Keys(p.hosts)) {
		h := *p.hosts[id]
		share := h.share(v.owners[owner{topic: 7}])
		h.planned = nil // Its keys are pointers.
		s += fmt.Sprintf("%+v %+v\n", h, share)
		if v.Nodes[id] != nil {
			s += fmt.Sprintf("%+v\n", v.Review(id, now))
		}
	}
	var busy []base.RangeID
	for _, d := range p.busy {
		busy = append(busy, d.Range)
	}
	slices.Sort(busy)
	return s + fmt.Sprintf("busy %v, status %+v", busy, v.Status(now))
}

// Records, reports and nodes change at random. The incrementally maintained view must match a view
// that is rebuilt from the final state.
func TestIncrementalCountsMatchRebuiltView(t *testing.T) {
	const nodes, ranges = 6, 12
	for seed := range uint64(60) {
		rng := rand.New(rand.NewPCG(seed, 1))
		v := view(t, nodes, 1, 2, 3, 4, 5, 6)
		if v.Split, v.scanLimit = 100, 100; seed%2 == 0 {
			v.scanLimit = 5
		}
		for step := range 150 {
			id, r := 1+base.NodeID(rng.IntN(nodes)), base.RangeID(1+rng.IntN(ranges))
			span := keys.PartitionSpan(7, base.Partition(r), base.Partition(r+1))
			replica := Replica{Range: r, Replica: base.ReplicaID(rng.IntN(5) + 1), IsLeader: rng.IntN(3) == 0,
				Term: uint64(1 + 10*id),
				Last: uint64(rng.IntN(2000)), Bytes: uint64(rng.IntN(200)), ConfigEpoch: uint64(rng.IntN(3) + 1),
				SpanEpoch: uint64(rng.IntN(2) + 1)}
			switch rng.IntN(12) {
			case 0, 1, 2:
				d := catalogue.NewRange(r, span, 0, 7, nil)
				for _, i := range rng.Perm(nodes)[:1+rng.IntN(4)] {
					d.Replicas = append(d.Replicas, base.ReplicaDescriptor{
						Node: base.NodeID(i + 1), Replica: base.ReplicaID(i + 1), Role: base.Role(1 + rng.IntN(8)/6),
					})
				}
				d.ConfigEpoch = uint64(rng.IntN(3) + 1)
				v.hold(t, d)
			case 3:
				v.Catalogue.Delete(base.PointSpan(catalogue.RangeKey(span)))
			case 4, 5, 6:
				v.set(id, replica)
			case 7:
				v.Report(id, false, nil, []base.RangeID{r})
			case 8:
				n := *v.Nodes[id]
				v.Report(id, true, []Replica{replica}, nil).LastHeard = n.LastHeard
			case 9:
				v.node(t, catalogue.Node{
					NodeDescriptor: base.NodeDescriptor{
						Node: id, Peer: []string{"", "a:1"}[rng.IntN(2)], Instance: base.InstanceID(rng.IntN(2)),
					},
				})
			case 10:
				v.Nodes[id].LastHeard = minute - clock.Mono(rng.IntN(2)*int(2*v.DeadAfter))
				v.Moved[r] = Moved{To: base.ReplicaID(id), At: minute}
			case 11:
				v.order(t, catalogue.Drain{Node: id, OnlyLeaders: rng.IntN(2) == 0})
				v.Catalogue.Delete(base.PointSpan(catalogue.DrainKey(id%nodes + 1)))
			}
			if step%10 == 9 {
				if want, got := v.again(t).summary(minute), v.summary(minute); got != want {
					t.Fatalf("seed %d, step %d: there is\n%s\nand should be\n%s", seed, step, got, want)
				}
			}
		}
	}
}

// A pass visits a changed range immediately, regardless of its position in the round-robin scan.
func TestPassVisitsChangedRangesImmediately(t *testing.T) {
	for _, x := range []struct {
		what   string
		change func(v *View)
		want   int // ranges that the next look sees
	}{
		{"nothing", func(*View) {}, 0},
		{"a node is drained", func(v *View) { v.order(t, catalogue.Drain{Node: 2}) }, 9},
		{"a node should lead nothing", func(v *View) { v.order(t, catalogue.Drain{Node: 3, OnlyLeaders: true}) }, 9},
		{"a range has grown", func(v *View) {
			v.set(1, Replica{Range: 15, Replica: 1, IsLeader: true, Bytes: 101})
		}, 1},
		{"a replica is lost", func(v *View) { v.Report(2, false, nil, []base.RangeID{16}) }, 1},
		{"a user moves a range", func(v *View) { v.move(t, catalogue.Move{Range: 17, To: 2}) }, 1},
		{"a range has a learner", func(v *View) {
			d := *v.Catalogue.Range(18)
			d.Replicas[2].Role = base.RoleLearner
			v.hold(t, d)
		}, 1},
	} {
		v := view(t, 3)
		for i := range base.RangeID(9) {
			v.hold(t, catalogue.NewRange(10+i, keys.PartitionSpan(7, base.Partition(i), base.Partition(i+1)), 0, 7,
				[]base.NodeID{1, 2, 3}))
		}
		v.report(t, 1, 2, 3)
		v.Split, v.scanLimit = 100, 100
		v.Pass(minute)
		v.scanLimit = 0
		x.change(v)
		if p := v.Pass(minute); len(p.busy)+len(p.steady) != x.want {
			t.Errorf("%s: a look sees %d ranges, not %d", x.what, len(p.busy)+len(p.steady), x.want)
		}
	}
}

// Passes over an idle cluster visit few ranges. After a change, the following passes visit all
// ranges again.
func TestIdlePassesVisitFewRanges(t *testing.T) {
	const ranges = 10 * minIdleScan
	v := view(t, 3)
	for i := range base.RangeID(ranges) {
		v.hold(t, catalogue.NewRange(10+i, keys.PartitionSpan(7, base.Partition(i), base.Partition(i+1)), 0, 7,
			[]base.NodeID{1, 2, 3}))
	}
	v.report(t, 1, 2, 3)
	sees := func() int {
		p := v.Pass(minute)
		return len(p.busy) + len(p.steady)
	}
	for _, x := range []struct {
		what   string
		change func()
	}{
		{"the first look", func() {}},
		{"another range has another leader", func() {
			v.set(2, Replica{Range: 15, Replica: 2, IsLeader: true, Term: 9})
		}},
		{"a policy has changed", func() {
			k := catalogue.Keyspace{ID: 5, Name: "k", Replicas: 3}
			if err := v.Catalogue.Put(catalogue.KeyspaceKey(k.Name), catalogue.KeyspaceTable.Encode(&k)); err != nil {
				t.Fatal(err)
			}
		}},
		{"a node stops", func() { v.Nodes[2].Stopping = true }},
	} {
		x.change()
		seen := 0
		for range 2 { // the first one may begin in the middle
			seen += sees()
		}
		if seen < ranges {
			t.Errorf("%s: two looks see %d ranges of %d", x.what, seen, ranges)
		}
		if n := sees(); n > 2*minIdleScan {
			t.Errorf("%s, and then nothing more: a look sees %d ranges", x.what, n)
		}
	}
}
