package allocator

import (
	"cmp"
	"slices"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// follow reports for every living node what a cluster would after a while: replicas that have
// caught up, and the first living voter as the orderer.
func (v *View) report(t *testing.T, alive ...base.NodeID) {
	t.Helper()
	for id := range v.Nodes {
		v.Forget(id)
	}
	for _, id := range alive {
		n := v.Report(id, true, nil, nil)
		n.LastHeard, n.Capacity = minute, Capacity{DiskTotal: 1 << 40, DiskFree: 1 << 39}
	}
	for _, d := range v.Catalogue.Ranges.All() {
		led := false
		for _, r := range d.Replicas {
			if n := v.Nodes[r.Node]; n != nil {
				leads := !led && r.Role == base.RoleVoter
				led = led || leads
				v.set(r.Node, Replica{
					Range: d.Range, Replica: r.Replica, IsLeader: leads, Term: 7, Last: 100, ConfigEpoch: d.ConfigEpoch,
					SpanEpoch: 1,
				})
			}
		}
	}
}

// set reports one replica.
func (v *View) set(id base.NodeID, r Replica) { v.Report(id, false, []Replica{r}, nil) }

// settle carries changes out until there are no more, and returns how many there were.
func (v *View) settle(t *testing.T, alive ...base.NodeID) (steps int) {
	t.Helper()
	for v.report(t, alive...); ; v.report(t, alive...) {
		changes := v.Pass(minute).Members()
		if len(changes) == 0 {
			return steps
		}
		if steps += len(changes); steps > 200 {
			t.Fatalf("it goes on for ever: %+v", changes)
		}
		for _, x := range changes {
			d := *v.Catalogue.Range(x.Range)
			c := replication.Configuration{Epoch: d.ConfigEpoch, Members: d.Replicas}
			next, ok := c.After(&x.Change)
			if !ok {
				t.Fatalf("%v cannot follow %v (%s)", x.Members, d.Replicas, x.Reason)
			}
			if next.Joint() {
				next = replication.Configuration{Epoch: next.Epoch + 1, Members: next.Settled()}
			}
			for _, r := range next.Members {
				d.NextReplica = max(d.NextReplica, r.Replica+1)
			}
			d.ConfigEpoch, d.Replicas = next.Epoch, next.Members
			v.hold(t, d)
		}
	}
}

func nodesOf(d *base.RangeDescriptor) (nodes []base.NodeID) {
	for _, r := range d.Replicas {
		if r.Role == base.RoleVoter {
			nodes = append(nodes, r.Node)
		} else {
			nodes = append(nodes, 1000+r.Node)
		}
	}
	slices.Sort(nodes)
	return nodes
}

func TestMembers(t *testing.T) {
	for _, x := range []struct {
		what       string
		nodes      int
		on, alive  []base.NodeID
		replicas   int // that the topic asks for
		want       []base.NodeID
		wantSystem []base.NodeID
		drain      base.NodeID
	}{
		{"one node", 1, []base.NodeID{1}, []base.NodeID{1}, 0, []base.NodeID{1}, []base.NodeID{1}, 0},
		{"a second node comes", 2, []base.NodeID{1}, []base.NodeID{1, 2}, 0, []base.NodeID{1}, []base.NodeID{1}, 0},
		{"a third node comes", 3, []base.NodeID{1}, []base.NodeID{1, 2, 3}, 0, []base.NodeID{1, 2, 3},
			[]base.NodeID{1, 2, 3}, 0},
		{"a node is gone, and none can take its place", 3, []base.NodeID{1, 2, 3}, []base.NodeID{1, 3}, 0,
			[]base.NodeID{1, 2, 3}, []base.NodeID{1, 2, 3}, 0},
		{"a node is gone", 4, []base.NodeID{1, 2, 3}, []base.NodeID{1, 3, 4}, 0, []base.NodeID{1, 3, 4},
			[]base.NodeID{1, 3, 4}, 0},
		{"a fifth node comes", 5, []base.NodeID{1, 2, 3}, []base.NodeID{1, 2, 3, 4, 5}, 0, []base.NodeID{1, 3, 4},
			[]base.NodeID{1, 2, 3, 4, 5}, 0},
		{"a topic asks for more", 5, []base.NodeID{1, 2, 3}, []base.NodeID{1, 2, 3, 4, 5}, 5,
			[]base.NodeID{1, 2, 3, 4, 5}, []base.NodeID{1, 2, 3, 4, 5}, 0},
		{"a node is drained", 4, []base.NodeID{1, 2, 3}, []base.NodeID{1, 2, 3, 4}, 0, []base.NodeID{1, 3, 4},
			[]base.NodeID{1, 3, 4}, 2},
		{"one of two is drained", 2, []base.NodeID{1}, []base.NodeID{1, 2}, 0, []base.NodeID{2}, []base.NodeID{2}, 1},
		{"one of five is drained", 5, []base.NodeID{1, 2, 3, 4, 5}, []base.NodeID{1, 2, 3, 4, 5}, 3,
			[]base.NodeID{1, 2, 4}, []base.NodeID{1, 3, 4}, 5},
		{"a topic asks for less", 5, []base.NodeID{1, 2, 3, 4, 5}, []base.NodeID{1, 2, 3, 4, 5}, 1, []base.NodeID{2},
			[]base.NodeID{1, 2, 3, 4, 5}, 0},
	} {
		v := view(t, x.nodes)
		if x.drain != 0 {
			v.order(t, catalogue.Drain{Node: x.drain})
		}
		v.DownAfter = time.Second // since the term began, a minute ago
		topic := catalogue.Topic{ID: 7, Name: "t", Partitions: 9, Replicas: x.replicas}
		if err := v.Catalogue.Put(catalogue.TopicKey(topic.Name), catalogue.TopicTable.Encode(&topic)); err != nil {
			t.Fatal(err)
		}
		v.hold(t, catalogue.NewRange(base.SystemRange, keys.KeyspaceSpan(base.SystemKeyspace),
			base.SystemKeyspace, 0, x.on))
		for i := range base.RangeID(9) {
			v.hold(t, catalogue.NewRange(10+i, keys.PartitionSpan(7, base.Partition(i), base.Partition(i+1)),
				0, 7, x.on))
		}
		v.settle(t, x.alive...)
		if got := nodesOf(v.Catalogue.Range(14)); !slices.Equal(got, x.want) {
			t.Errorf("%s: a topic's range is on %v, want %v", x.what, got, x.want)
		}
		if got := nodesOf(v.Catalogue.Range(base.SystemRange)); !slices.Equal(got, x.wantSystem) {
			t.Errorf("%s: the system range is on %v, want %v", x.what, got, x.wantSystem)
		}
	}
}

// Replicas follow the policy of their keyspace, up and down.
func TestMembersFollowKeyspace(t *testing.T) {
	v := view(t, 5)
	v.DownAfter = time.Second
	v.hold(t, catalogue.NewRange(10, keys.KeyspaceSpan(10), 10, 0, []base.NodeID{1, 2, 3}))
	for _, replicas := range []int{5, 1, 3, 0} {
		k := catalogue.Keyspace{ID: 10, Name: "k", Replicas: replicas}
		if err := v.Catalogue.Put(catalogue.KeyspaceKey(k.Name), catalogue.KeyspaceTable.Encode(&k)); err != nil {
			t.Fatal(err)
		}
		v.settle(t, 1, 2, 3, 4, 5)
		if got := len(v.Catalogue.Range(10).Replicas); got != cmp.Or(replicas, 3) {
			t.Errorf("the keyspace asks for %d replicas, and its range has %d", replicas, got)
		}
	}
}

// A range that lost most of its five replicas returns to three voters, even while no node can host
// the other two.
func TestMembersPromoteLearnersBelowTarget(t *testing.T) {
	v := view(t, 4)
	topic := catalogue.Topic{ID: 7, Name: "t", Partitions: 1, Replicas: 5}
	if err := v.Catalogue.Put(catalogue.TopicKey(topic.Name), catalogue.TopicTable.Encode(&topic)); err != nil {
		t.Fatal(err)
	}
	d := catalogue.NewRange(10, keys.PartitionSpan(7, 0, 1), 0, 7, []base.NodeID{1, 2, 3, 4})
	d.Replicas[2].Role, d.Replicas[3].Role = base.RoleLearner, base.RoleLearner
	v.hold(t, d)
	v.settle(t, 1, 2, 3, 4)
	if got := nodesOf(v.Catalogue.Range(10)); !slices.Equal(got, []base.NodeID{1, 2, 3, 1004}) {
		t.Errorf("the range is on %v", got)
	}
}

func TestFormer(t *testing.T) {
	v := view(t, 4)
	d := catalogue.NewRange(10, keys.PartitionSpan(7, 0, 1), 0, 7, []base.NodeID{1, 2, 3})
	d.ConfigEpoch = 4
	v.hold(t, d)
	v.report(t, 1, 2, 3)
	former := Replica{Range: 10, Replica: 9, ConfigEpoch: 3}
	if !v.Former(former, minute) {
		t.Error("a former member stays for ever")
	}
	if v.Former(Replica{Range: 10, Replica: 9, ConfigEpoch: 5}, minute) ||
		v.Former(Replica{Range: 10, Replica: 2, ConfigEpoch: 3}, minute) {
		t.Error("a member is destroyed")
	}
	late := v.replica(3, 10)
	late.ConfigEpoch = 3
	v.set(3, late)
	if v.Former(former, minute) {
		t.Error("a former member is destroyed while another replica may need its vote")
	}
	late.Replica = former.Replica
	v.set(3, late)
	if !v.Former(former, minute) {
		t.Error("a former member stays where a new one should begin")
	}
}

// A lowered replica count can make a requested move unnecessary. The range then only shrinks.
func TestMoveOfASurplusReplica(t *testing.T) {
	v := held(t, 5, 1, 2, 3, 4)
	v.move(t, catalogue.Move{Range: 10, From: 2, To: 5})
	v.settle(t, 1, 2, 3, 4, 5)
	if got := nodesOf(v.Catalogue.Range(10)); !slices.Equal(got, []base.NodeID{1, 3, 4}) {
		t.Errorf("the range is on the nodes %v", got)
	}
}
