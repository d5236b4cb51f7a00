package node

import (
	"context"
	"fmt"
	"slices"
	"sync"

	"github.com/almanacdb/almanac/internal/cluster/replica"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/router"
	"github.com/almanacdb/almanac/internal/statemachine/allocator"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

// catchUpPage is the number of ranges that catchUp reads from the catalogue at a time.
const catchUpPage = 500

// catchUp finds out whether this node has caught up since it started, so that a rolling restart can
// stop the next node.
//
// It reads the catalogue, because the store does not know the ranges that were created while the
// node was down. It compares each replica with the heartbeats of the others, which wakes no
// hibernating range. It never returns to a range that has passed, so a node that later falls
// behind under load does not drop out of its load balancer.
type catchUp struct {
	self      func() base.NodeDescriptor
	catalogue interface {
		Ranges(ctx context.Context, in base.Span, limit int64) ([]base.RangeDescriptor, error)
		CallPlacement(context.Context, *wire.PlacementRequest) (*wire.PlacementReply, error)
	}
	store interface {
		Replica(base.RangeID) *replica.Visible
		Damaged() []base.RangeID
	}

	// constraint returns the locality to which a range's policy confines its replicas, or "".
	constraint func(context.Context, *base.RangeDescriptor) (string, error)
	// awaitSpace makes the node also wait for the replicas that its disk has no room for.
	awaitSpace bool

	mu     sync.Mutex
	passed []byte // the end key of the last range that has passed
	done   bool
}

func (m *member) newCatchUp() *catchUp {
	return &catchUp{self: m.node.self.Descriptor, catalogue: m.router, store: m.store, constraint: m.constraint}
}

func (m *member) constraint(ctx context.Context, d *base.RangeDescriptor) (string, error) {
	if d.Topic != 0 {
		topics, err := router.Records(ctx, m.router, &catalogue.TopicTable, catalogue.TopicsSpan(), false)
		if i := slices.IndexFunc(topics, func(t catalogue.Topic) bool { return t.ID == d.Topic }); i >= 0 {
			return topics[i].Domains.In, nil
		}
		return "", err
	}
	keyspaces, err := router.Records(ctx, m.router, &catalogue.KeyspaceTable, catalogue.KeyspacesSpan(), false)
	if i := slices.IndexFunc(keyspaces, func(k catalogue.Keyspace) bool { return k.ID == d.Keyspace }); i >= 0 {
		return keyspaces[i].Domains.In, nil
	}
	return "", err
}

// mayReceive reports whether placement could give a new replica of a range to a node.
func (c *catchUp) mayReceive(ctx context.Context, d *base.RangeDescriptor, n *wire.NodeReport) (bool, error) {
	if n == nil {
		return true, nil
	}
	full := n.Heartbeat.Capacity.LowDisk() && !c.awaitSpace
	if n.Status.State == allocator.Draining || n.Status.State == allocator.Drained || full {
		return false, nil
	}
	in, err := c.constraint(ctx, d)
	return n.Locality.In(in), err
}

// CaughtUp implements admin.Member. Each call continues where the last one stopped.
func (c *catchUp) CaughtUp(ctx context.Context) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	for !c.done {
		records := catalogue.RangesAfter(c.passed)
		ranges, err := c.catalogue.Ranges(ctx, records, catchUpPage)
		if err != nil {
			return err
		}
		if len(ranges) == catchUpPage {
			records.End = catalogue.RangesAfter(ranges[len(ranges)-1].Span.End).Start
		}
		reply, err := c.catalogue.CallPlacement(ctx, &wire.PlacementRequest{Reports: true, Of: records})
		if err != nil {
			return err
		}
		if err := c.checkPage(ctx, records, ranges, reply.Reports); err != nil {
			return err
		}
		c.done = len(ranges) < catchUpPage
	}
	return nil
}

// checkPage advances c.passed up to the first range that this node must still wait for.
func (c *catchUp) checkPage(
	ctx context.Context, records base.Span, ranges []base.RangeDescriptor, list []wire.NodeReport,
) error {
	anyShort, err := c.underReplicated(ctx, records)
	if err != nil {
		return err
	}
	self := c.self()
	nodes := make(map[base.NodeID]*wire.NodeReport)
	reports := make(map[base.RangeID][]allocator.Replica)
	for i := range list {
		nodes[list[i].Node.Node] = &list[i]
		for _, r := range list[i].Heartbeat.Replicas {
			reports[r.Range] = append(reports[r.Range], r)
		}
	}
	// A range does not replace a replica on a dead node before that node counts as down.
	absent := func(r base.ReplicaDescriptor) bool {
		n := nodes[r.Node]
		return n != nil && n.Dead && n.Status.State != allocator.Down
	}
	for i := range ranges {
		d := &ranges[i]
		missing, repairable := findLost(d, self, nodes)
		if !repairable { // Nothing can reach this node until other nodes return.
			c.passed = d.Span.End
			continue
		}
		own, member := d.ReplicaOn(self.Node)
		intact := member && own.Instance == self.Instance && own.Role != base.RoleOrphan
		if intact {
			if reason := c.waitsFor(d, own, reports[d.Range]); reason != "" {
				return fmt.Errorf("range %d %s", d.Range, reason)
			}
		}
		// The catalogue does not record which node has replaced another, so a node waits for every
		// missing replica that it could receive itself.
		if !intact || !own.Role.Settled() {
			// A range may drop a lost replica before it adds the new one.
			if !missing && !member && anyShort && !slices.ContainsFunc(d.Replicas, absent) {
				if missing, err = c.underReplicated(ctx, base.PointSpan(catalogue.RangeKey(d.Span))); err != nil {
					return err
				}
			}
			if missing {
				if missing, err = c.mayReceive(ctx, d, nodes[self.Node]); err != nil {
					return err
				}
			}
			if missing {
				return fmt.Errorf("range %d is missing a replica", d.Range)
			}
		}
		c.passed = d.Span.End
	}
	return nil
}

// underReplicated reports whether any range with the given catalogue records has too few replicas.
func (c *catchUp) underReplicated(ctx context.Context, records base.Span) (bool, error) {
	reply, err := c.catalogue.CallPlacement(ctx, &wire.PlacementRequest{Survey: true, Of: records})
	return err == nil && reply.Survey.UnderReplicated.Count > 0, err
}

// findLost reports whether a range lists a replica whose data no longer exists, and whether enough
// replicas remain to add a new one. It does not ask for a leader, because the lost replica may have
// been the leader until a moment ago.
func findLost(
	d *base.RangeDescriptor, self base.NodeDescriptor, nodes map[base.NodeID]*wire.NodeReport,
) (lost, repairable bool) {
	gone := make(map[base.ReplicaID]bool)
	for _, r := range d.Replicas {
		switch n := nodes[r.Node]; {
		case r.Role == base.RoleOrphan, r.Node == self.Node && r.Instance == self.Instance:
		case r.Node == self.Node && r.Instance != self.Instance,
			n != nil && n.Node.Peer == "": // a new node has taken over its address
			gone[r.Replica], lost = true, true
		case n == nil, n.Status.State == allocator.Down, n.Dead, r.Instance != 0 && r.Instance != n.Node.Instance:
			gone[r.Replica] = true
		}
	}
	return lost, d.Survives(gone)
}

// waitsFor returns why this node's replica r has not caught up with its range yet, or "" if it
// has.
func (c *catchUp) waitsFor(d *base.RangeDescriptor, r base.ReplicaDescriptor, reports []allocator.Replica) string {
	commit, led := uint64(0), false
	for _, m := range d.Replicas {
		for i := range reports {
			if is := &reports[i]; is.Replica == m.Replica && m.Role.Reads() {
				commit, led = max(commit, is.Commit), led || is.IsLeader
			}
		}
	}
	switch v := c.store.Replica(d.Range); {
	case v == nil && slices.Contains(c.store.Damaged(), d.Range):
		if led { // otherwise no replica can repair it, and the node would never become ready
			return "has not repaired its damaged replica"
		}
	case v == nil || v.Replica != r.Replica || !r.Role.Reads():
		return "is still being copied to this node"
	case !led:
		return "has not reported a leader"
	case v.Applied.Index < commit:
		return fmt.Sprintf("has %d log entries left to apply", commit-v.Applied.Index)
	}
	return ""
}
