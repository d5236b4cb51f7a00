package allocator

import (
	"fmt"
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

func (v *View) hold(t *testing.T, d base.RangeDescriptor) {
	t.Helper()
	if err := v.Catalogue.Put(catalogue.RangeKey(d.Span), catalogue.RangeTable.Encode(&d)); err != nil {
		t.Fatal(err)
	}
}

// Leadership goes to nodes that lead fewer ranges, away from those that should not lead, and where
// a user wants it.
func TestLeaders(t *testing.T) {
	full := Capacity{DiskTotal: 1 << 30, DiskFree: 1 << 20}
	for _, x := range []struct {
		what   string
		change func(v *View)
		want   string // transfers by node 1, which leads the system range, 10, 11 and 12
	}{
		{"to those that lead less", func(*View) {}, "[{10 2} {11 3}]"},
		{"to the only one that is ready", func(v *View) { v.Report(2, true, nil, nil).LastHeard = minute }, "[{10 3}]"},
		{"to nobody who is far behind", func(v *View) {
			for _, r := range v.held(1) {
				r.Last = 5000
				v.set(1, r)
			}
		}, "[]"},
		{"not at once in a new term", func(v *View) { v.Since = minute - 1 }, "[]"},
		{"not while others are under way", func(v *View) {
			v.Moved[10], v.Moved[11] = Moved{To: 2, At: minute - 1}, Moved{To: 3, At: minute - 1}
		}, "[]"},
		{"away from a drained node", func(v *View) {
			v.order(t, catalogue.Drain{Node: 1, OnlyLeaders: true})
		}, "[{1 2} {10 2} {11 3} {12 2}]"},
		{"away from a full disk", func(v *View) {
			v.Nodes[1].Capacity, v.Nodes[2].Capacity = full, full
		}, "[{1 3} {10 3} {11 3} {12 3}]"},
		{"where a user wants it, at once", func(v *View) {
			v.move(t, catalogue.Move{Range: base.SystemRange, To: 3})
			v.Since, v.Moved[base.SystemRange] = minute-1, Moved{To: 2, At: minute - 1}
		}, "[{1 3}]"},
		{"where a user wants it, once", func(v *View) {
			v.move(t, catalogue.Move{Range: base.SystemRange, To: 3})
			v.Since, v.Moved[base.SystemRange] = minute-1, Moved{To: 3, At: minute - 1}
		}, "[]"},
		{"where a user wants it", func(v *View) {
			v.move(t, catalogue.Move{Range: base.SystemRange, To: 3})
		}, "[{1 3} {10 2} {11 3}]"},
	} {
		v := view(t, 3)
		v.hold(t, catalogue.NewRange(base.SystemRange, keys.KeyspaceSpan(base.SystemKeyspace), base.SystemKeyspace, 0,
			[]base.NodeID{1, 2, 3}))
		for i := range base.RangeID(3) {
			v.hold(t, catalogue.NewRange(10+i, keys.PartitionSpan(7, base.Partition(i), base.Partition(i+1)), 0, 7,
				[]base.NodeID{1, 2, 3}))
		}
		v.report(t, 1, 2, 3)
		x.change(v)
		if got := fmt.Sprint(v.Pass(minute).Leaders()[1]); got != x.want {
			t.Errorf("%s: %s, want %s", x.what, got, x.want)
		}
	}
}

// Node 1 has handed two of its four ranges to node 2, and only one of them has reported that.
func TestLeadersCountAHalfReportedTransferOnce(t *testing.T) {
	for _, reporter := range []base.NodeID{1, 2} {
		v := view(t, 2)
		for i := range base.RangeID(4) {
			v.hold(t, catalogue.NewRange(10+i, keys.PartitionSpan(7, base.Partition(i), base.Partition(i+1)), 0, 7,
				[]base.NodeID{1, 2}))
		}
		v.report(t, 1, 2)
		for _, r := range v.held(reporter) {
			if r.Range < 12 {
				v.Moved[r.Range] = Moved{To: 2, At: minute - 1}
				r.IsLeader = reporter == 2
				r.Term++
				v.set(reporter, r)
			}
		}
		if got := v.Pass(minute).Leaders(); len(got) > 0 {
			t.Errorf("after the report of node %d: %v", reporter, got)
		}
	}
}

// The oracle's node leads as many ranges as others, and the first if there are few.
func TestLeadersPreferOracleNode(t *testing.T) {
	for _, x := range []struct {
		leaders []base.NodeID // of ranges 10, 11 and so on; node 1 leads the system range
		want    string
	}{
		{[]base.NodeID{1}, "map[]"},
		{[]base.NodeID{2}, "map[2:[{10 3}]]"},
		{[]base.NodeID{1, 2}, "map[]"},
		{[]base.NodeID{2, 3}, "map[2:[{10 3}]]"},
		{[]base.NodeID{1, 2, 3}, "map[]"},
		{[]base.NodeID{1, 1, 2}, "map[1:[{10 3}]]"},
		{[]base.NodeID{1, 1, 2, 3}, "map[]"},
	} {
		v := view(t, 3)
		v.hold(t, catalogue.NewRange(base.SystemRange, keys.KeyspaceSpan(base.SystemKeyspace), base.SystemKeyspace, 0,
			[]base.NodeID{1, 2, 3}))
		for i, leader := range x.leaders {
			nodes := []base.NodeID{leader, leader%3 + 1, (leader+1)%3 + 1}
			v.hold(t, catalogue.NewRange(base.RangeID(10+i),
				keys.PartitionSpan(7, base.Partition(i), base.Partition(i+1)), 0, 7, nodes))
		}
		v.report(t, 1, 2, 3)
		if got := fmt.Sprint(v.Pass(minute).Leaders()); got != x.want {
			t.Errorf("led by %v: %s, want %s", x.leaders, got, x.want)
		}
	}
}

func (v *View) move(t *testing.T, m catalogue.Move) {
	t.Helper()
	if err := v.Catalogue.Put(catalogue.MoveKey(m.Range), catalogue.MoveTable.Encode(&m)); err != nil {
		t.Fatal(err)
	}
}
