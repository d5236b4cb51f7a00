package allocator

import (
	"slices"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

const minute = clock.Mono(time.Minute)

// view returns a view of nodes 1 to n a minute after its term began. Those in alive have just
// reported.
func view(t *testing.T, n int, alive ...base.NodeID) *View {
	t.Helper()
	v := NewView(0, 3*time.Second)
	v.Arrivals = 2
	for i := range n {
		d := catalogue.Node{NodeDescriptor: base.NodeDescriptor{Node: base.NodeID(i + 1), Peer: "a:1"}}
		if err := v.Catalogue.Put(catalogue.NodeKey(d.Node), catalogue.NodeTable.Encode(&d)); err != nil {
			t.Fatal(err)
		}
	}
	for _, id := range alive {
		v.Report(id, true, nil, nil).LastHeard = minute
	}
	return v
}

// The default replica count is a target (R6). Dead nodes get replicas if the target needs them, as
// long as a majority is alive. An explicit count must be met by live nodes.
func TestHosts(t *testing.T) {
	for _, c := range []struct {
		name  string
		nodes int
		alive []base.NodeID
		ask   int
		want  []base.NodeID
		n     int
		kind  fault.Kind
	}{
		{"one", 1, []base.NodeID{1}, 0, []base.NodeID{1}, 1, 0},
		{"two", 2, []base.NodeID{1, 2}, 0, []base.NodeID{1, 2}, 1, 0},
		{"two, one dead", 2, []base.NodeID{2}, 0, []base.NodeID{2}, 1, 0},
		{"three", 3, []base.NodeID{1, 2, 3}, 0, []base.NodeID{1, 2, 3}, 3, 0},
		{"three, one dead", 3, []base.NodeID{1, 3}, 0, []base.NodeID{1, 3, 2}, 3, 0},
		{"three, two dead", 3, []base.NodeID{3}, 0, nil, 0, fault.Unavailable},
		{"five, one dead", 5, []base.NodeID{1, 2, 4, 5}, 0, []base.NodeID{1, 2, 4, 5}, 3, 0},
		{"three, one dead, three asked for", 3, []base.NodeID{1, 3}, 3, nil, 0, fault.Invalid},
		{"five, two asked for", 5, []base.NodeID{1, 2, 4, 5}, 2, []base.NodeID{1, 2, 4, 5}, 2, 0},
	} {
		got, err := view(t, c.nodes, c.alive...).Hosts(c.ask, catalogue.Domains{}, minute)
		if fault.KindOf(err) != c.kind || got.Replicas != c.n || !slices.Equal(idsOf(got.Nodes), c.want) {
			t.Errorf("%s: %+v, error %v", c.name, got, err)
		}
	}
}

func idsOf(nodes []*catalogue.Node) (ids []base.NodeID) {
	for _, n := range nodes {
		ids = append(ids, n.Node)
	}
	return ids
}

// Placement does not know which nodes are alive until all have reported or have had time to.
func TestComplete(t *testing.T) {
	v := view(t, 3, 1, 3)
	for since, want := range map[clock.Mono]bool{minute: false, minute - clock.Mono(4*time.Second): true} {
		if v.Since = since; v.Complete(minute) != want {
			t.Errorf("two of three have reported, and listening since %v: %v", since, !want)
		}
	}
	v.Since, v.Report(2, true, nil, nil).LastHeard = minute, minute
	if !v.Complete(minute) {
		t.Error("all have reported")
	}
}

func TestAlive(t *testing.T) {
	v := view(t, 3, 1, 2, 3)
	v.Nodes[2].LastHeard = minute - clock.Mono(4*time.Second)
	if got := v.alive(minute); !slices.Equal(got, []base.NodeID{1, 3}) {
		t.Errorf("%v", got)
	}
}

// A topic's ranges cover its partitions, once each, and are led by different nodes.
func TestTopicRanges(t *testing.T) {
	for _, x := range []struct{ partitions, nodes, ranges int }{
		{1, 3, 1}, {2, 3, 2}, {3, 3, 3}, {16, 3, 3}, {5, 4, 4}, {4096, 1, 1},
	} {
		h := Hosts{Replicas: min(3, x.nodes), held: map[base.NodeID]int{}, led: map[base.NodeID]int{}}
		h.freeMemory = make(map[base.NodeID]int64)
		for i := range x.nodes {
			h.Nodes = append(h.Nodes, &catalogue.Node{NodeDescriptor: base.NodeDescriptor{Node: base.NodeID(i + 1)}})
		}
		c := catalogue.Counters{Range: 10}
		ranges := h.Ranges(&catalogue.Topic{ID: 3, Partitions: uint32(x.partitions)}, &c)
		if len(ranges) != x.ranges || c.Range != base.RangeID(10+x.ranges) {
			t.Errorf("%+v: %d ranges, next id %d", x, len(ranges), c.Range)
		}
		first := map[base.NodeID]bool{}
		for i, d := range ranges {
			first[d.Replicas[0].Node] = true
			if d.Topic != 3 || d.Keyspace != 0 || len(d.Replicas) != min(3, x.nodes) || d.Range != base.RangeID(10+i) {
				t.Errorf("%+v: %+v", x, d)
			}
			if i > 0 && string(ranges[i-1].Span.End) != string(d.Span.Start) {
				t.Errorf("%+v: a gap before range %d", x, d.Range)
			}
		}
		if len(first) != x.ranges {
			t.Errorf("%+v: led by %v", x, first)
		}
	}
}

// The ranges of a topic cover only some nodes of a large cluster, which must not unbalance it.
func TestNewRangesNeedNoRebalancing(t *testing.T) {
	var all []base.NodeID
	for id := range base.NodeID(100) {
		all = append(all, id+1)
	}
	v, c := view(t, len(all), all...), catalogue.Counters{Range: 10}
	for i, partitions := range []uint32{100, 64, 7, 64} {
		h, err := v.Hosts(0, catalogue.Domains{}, minute)
		if err != nil {
			t.Fatal(err)
		}
		for _, d := range h.Ranges(&catalogue.Topic{ID: base.TopicID(i + 1), Partitions: partitions}, &c) {
			v.hold(t, d)
		}
		if steps := v.settle(t, all...); steps > 0 {
			t.Errorf("topic %d: placement has made %d changes", i+1, steps)
		}
	}
}
