package node

import (
	"bytes"
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/cluster/replica"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/allocator"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// catchingUp is the cluster as node 1 sees it. Node 2 leads every range, and has committed 100
// entries in each. Node 3 has been replaced, nodes 4 and 5 are up, and node 6 is down. Node 7 has
// died recently, and node 8 has yet to report to a new placement leader.
type catchingUp struct {
	ranges  []base.RangeDescriptor
	reports []allocator.Replica
	local   map[base.RangeID]*replica.Visible
	damaged []base.RangeID
	short   base.RangeID    // a range with too few replicas
	in      string          // the locality to which all ranges are confined
	state   allocator.State // of node 1
}

func newCatchingUp(ranges int) (*catchingUp, *catchUp) {
	c := &catchingUp{local: make(map[base.RangeID]*replica.Visible)}
	for id := base.RangeID(1); len(c.ranges) < ranges; id++ {
		c.ranges = append(c.ranges, base.RangeDescriptor{
			Range: id, Span: base.Span{End: fmt.Appendf(nil, "%05d", id)}, Replicas: []base.ReplicaDescriptor{
				{Node: 1, Replica: 1, Role: base.RoleVoter}, {Node: 2, Replica: 2, Role: base.RoleVoter},
				{Node: 5, Replica: 3, Role: base.RoleVoter},
			},
		})
		c.reports = append(c.reports, allocator.Replica{Range: id, Replica: 2, IsLeader: true, Commit: 100})
		c.local[id] = &replica.Visible{Replica: 1, Applied: base.LogMark{Index: 100}}
	}
	self := func() base.NodeDescriptor { return base.NodeDescriptor{Node: 1, Peer: "a"} }
	return c, &catchUp{
		self: self, catalogue: c, store: c,
		constraint: func(context.Context, *base.RangeDescriptor) (string, error) { return c.in, nil },
	}
}

func (c *catchingUp) Replica(id base.RangeID) *replica.Visible { return c.local[id] }
func (c *catchingUp) Damaged() []base.RangeID                  { return c.damaged }

func (c *catchingUp) Ranges(_ context.Context, in base.Span, limit int64) (page []base.RangeDescriptor, _ error) {
	for _, d := range c.ranges {
		if bytes.Compare(catalogue.RangeKey(d.Span), in.Start) >= 0 && len(page) < int(limit) {
			page = append(page, d)
		}
	}
	return page, nil
}

func (c *catchingUp) CallPlacement(_ context.Context, r *wire.PlacementRequest) (*wire.PlacementReply, error) {
	var selected wire.Heartbeat
	var survey allocator.Survey
	for i, d := range c.ranges {
		if r.Of.Contains(base.PointSpan(catalogue.RangeKey(d.Span))) {
			selected.Replicas = append(selected.Replicas, c.reports[i])
			if d.Range == c.short {
				survey.UnderReplicated.Count++
			}
		}
	}
	if r.Survey {
		return &wire.PlacementReply{Survey: &survey}, nil
	}
	return &wire.PlacementReply{Reports: []wire.NodeReport{
		{Node: base.NodeDescriptor{Node: 1, Peer: "a"}, Status: allocator.Status{State: c.state}},
		{Node: base.NodeDescriptor{Node: 2, Peer: "b"}, Heartbeat: selected},
		{Node: base.NodeDescriptor{Node: 3}, Status: allocator.Status{State: allocator.Down}},
		{Node: base.NodeDescriptor{Node: 4, Peer: "d"}},
		{Node: base.NodeDescriptor{Node: 5, Peer: "e"}},
		{Node: base.NodeDescriptor{Node: 6, Peer: "f"}, Status: allocator.Status{State: allocator.Down}},
		{Node: base.NodeDescriptor{Node: 7, Peer: "g"}, Dead: true, Status: allocator.Status{State: allocator.Suspect}},
		{Node: base.NodeDescriptor{Node: 8, Peer: "h"}, Status: allocator.Status{State: allocator.Suspect}},
	}}, nil
}

func TestCatchUpWaitsForEachKindOfLag(t *testing.T) {
	type own = *base.ReplicaDescriptor
	for _, test := range []struct {
		name, want string
		change     func(*catchingUp, own)
	}{
		{"current", "", func(*catchingUp, own) {}},
		{"log", "1 log entries left", func(c *catchingUp, _ own) { c.local[1].Applied.Index-- }},
		{"new range", "being copied", func(c *catchingUp, _ own) { c.local[1] = nil }},
		{"former replica", "being copied", func(_ *catchingUp, r own) { r.Replica = 5 }},
		{"learner", "being copied", func(_ *catchingUp, r own) { r.Role = base.RoleLearner }},
		{"out of its chain", "being copied", func(_ *catchingUp, r own) { r.Role = base.RoleOut }},
		{"orphan", "", func(_ *catchingUp, r own) { r.Role = base.RoleOrphan }},
		{"no report", "not reported a leader", func(c *catchingUp, _ own) { c.reports[0] = allocator.Replica{} }},
		{"on other nodes", "", func(c *catchingUp, r own) { r.Node, c.local[1] = 4, nil }},
		{"new volume", "missing a replica", func(_ *catchingUp, r own) { r.Node = 3 }},
		{"new volume during an election", "missing a replica", func(c *catchingUp, r own) {
			r.Node, c.reports[0].IsLeader = 3, false
		}},
		{"new volume without a quorum", "", func(c *catchingUp, r own) { r.Node, c.ranges[0].Replicas[2].Node = 3, 6 }},
		{"new volume of another member", "", func(c *catchingUp, _ own) { c.ranges[0].Replicas[2].Node = 3 }},
		{"lost store", "missing a replica", func(_ *catchingUp, r own) { r.Instance++ }},
		{"lost replica dropped", "missing a replica", func(c *catchingUp, r own) { r.Node, c.short = 4, 1 }},
		{"in another region", "", func(c *catchingUp, r own) { r.Node, c.in = 3, "region=eu" }},
		{"drained", "", func(c *catchingUp, r own) { r.Node, c.state = 3, allocator.Drained }},
		{"waits for an absent member", "", func(c *catchingUp, r own) { r.Node, c.short = 7, 1 }},
		{"new placement leader", "missing a replica", func(c *catchingUp, r own) { r.Node, c.short = 8, 1 }},
		{"no quorum", "", func(c *catchingUp, _ own) {
			c.ranges[0].Replicas[1].Node, c.ranges[0].Replicas[2].Node = 6, 7
			c.reports[0] = allocator.Replica{}
		}},
		{"too few other replicas", "", func(c *catchingUp, _ own) { c.short = 1 }},
		{"damaged", "damaged replica", func(c *catchingUp, _ own) { c.local[1], c.damaged = nil, []base.RangeID{1} }},
		{"beyond repair", "", func(c *catchingUp, _ own) {
			c.local[1], c.damaged, c.reports[0].IsLeader = nil, []base.RangeID{1}, false
		}},
	} {
		c, check := newCatchingUp(1)
		test.change(c, &c.ranges[0].Replicas[0])
		err := check.CaughtUp(t.Context())
		if (err == nil) != (test.want == "") || !strings.Contains(fmt.Sprint(err), test.want) {
			t.Errorf("%s: got %v, want %q", test.name, err, test.want)
		}
	}
}

func TestCatchUpChecksEveryPageOnce(t *testing.T) {
	c, check := newCatchingUp(2*catchUpPage + 1)
	lagging := []base.RangeID{catchUpPage, catchUpPage + 1, 2*catchUpPage + 1}
	for _, id := range lagging {
		c.local[id].Applied.Index = 0
	}
	for _, id := range lagging {
		if err := check.CaughtUp(t.Context()); !strings.HasPrefix(fmt.Sprint(err), fmt.Sprint("range ", id, " ")) {
			t.Fatalf("got %v, want range %d", err, id)
		}
		c.local[id].Applied.Index, c.local[1] = 100, nil
	}
	for range 2 {
		if err := check.CaughtUp(t.Context()); err != nil {
			t.Fatal(err)
		}
		clear(c.local)
	}
}

func TestCatchUpEndsOnChainsAndRaft(t *testing.T) {
	t.Parallel()
	nodes, c := chained(t)
	stop(nodes[2])
	put(t, c, "missed", "by node 3")
	m := memberOf(start(t, nodes[2].opts))
	poll.Until(t, 30*time.Second, "the node has caught up", m.newCatchUp().CaughtUp)
}

func TestCatchUpWaitsUntilNewVolumeHoldsEveryRange(t *testing.T) {
	tier.Slow(t)
	t.Parallel()
	nodes, c := chained(t)
	put(t, c, "lost", "by node 3")
	stop(nodes[2])
	empty(t, nodes[2].opts.DataDir)
	replacement := start(t, nodes[2].opts)
	poll.Until(t, time.Minute, "the new node has joined", func(context.Context) bool {
		return memberOf(replacement) == nil
	})
	m := memberOf(replacement)
	poll.Until(t, time.Minute, "the new node has caught up", m.newCatchUp().CaughtUp)
	for _, v := range memberOf(nodes[0]).store.Replicas() {
		if m.store.Replica(v.Descriptor.Range) == nil {
			t.Errorf("the new node has no replica of range %d", v.Descriptor.Range)
		}
	}
}
