package node

import (
	"context"
	"fmt"
	"slices"
	"sync"

	"github.com/almanacdb/almanac/internal/cluster/replica"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/network/wire"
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

	mu     sync.Mutex
	passed []byte // the end key of the last range that has passed
	done   bool
}

func (m *member) newCatchUp() *catchUp {
	return &catchUp{self: m.node.self.Descriptor, catalogue: m.router, store: m.store}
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
		if err := c.checkPage(ranges, reply.Reports); err != nil {
			return err
		}
		c.done = len(ranges) < catchUpPage
	}
	return nil
}

// checkPage advances c.passed up to the first range that this node must still wait for.
func (c *catchUp) checkPage(ranges []base.RangeDescriptor, nodes []wire.NodeReport) error {
	self := c.self()
	reports := make(map[base.RangeID][]allocator.Replica)
	here := make(map[base.NodeID]bool) // this node, and any that it has replaced at its address
	for i := range nodes {
		n := &nodes[i]
		here[n.Node.Node] = n.Node.Node == self.Node || n.Node.Peer == self.Peer
		for _, r := range n.Heartbeat.Replicas {
			reports[r.Range] = append(reports[r.Range], r)
		}
	}
	for i := range ranges {
		d := &ranges[i]
		for _, r := range d.Replicas {
			if !here[r.Node] || r.Role == base.RoleOrphan {
				continue
			}
			lost := r.Node != self.Node || r.Instance != self.Instance
			if reason := c.waitsFor(d, r, lost, reports[d.Range]); reason != "" {
				return fmt.Errorf("range %d %s", d.Range, reason)
			}
		}
		c.passed = d.Span.End
	}
	return nil
}

// waitsFor returns why the replica r cannot stand in for another replica yet, or "" if it can.
// `lost` means that r was in a data directory or a store that no longer exists.
func (c *catchUp) waitsFor(
	d *base.RangeDescriptor, r base.ReplicaDescriptor, lost bool, reports []allocator.Replica,
) string {
	commit, led := uint64(0), false
	for _, m := range d.Replicas {
		for i := range reports {
			if is := &reports[i]; is.Replica == m.Replica && m.Role.Reads() {
				commit, led = max(commit, is.Commit), led || is.IsLeader
			}
		}
	}
	switch v := c.store.Replica(d.Range); {
	case lost || v == nil && slices.Contains(c.store.Damaged(), d.Range):
		if led { // otherwise no replica can repair it, and the node would never become ready
			return "has not replaced its lost replica"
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
