package allocator

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
)

// owner identifies the keyspace or topic to which a range belongs. The ranges of one owner tend to
// be alike in size and load, so spreading each owner also spreads bytes and work.
type owner struct {
	keyspace base.KeyspaceID
	topic    base.TopicID
}

func ownerOf(d *base.RangeDescriptor) owner { return owner{d.Keyspace, d.Topic} }

// share is what one node has of one owner.
type share struct {
	replicas, leaders int32
	partitions        int32 // of the ranges that it leads
}

func (s share) plus(other share) share {
	return share{s.replicas + other.replicas, s.leaders + other.leaders, s.partitions + other.partitions}
}

// leadership returns how a node's share changes if it gains (1) or loses (-1) a range's leadership.
func leadership(d *base.RangeDescriptor, by int) share {
	_, width := partitionsOf(d)
	return share{leaders: int32(by), partitions: int32(by * width)}
}

// partitionsOf returns the first partition of a range, and how many it has. A keyspace has none.
func partitionsOf(d *base.RangeDescriptor) (first base.Partition, width int) {
	if d.Topic == 0 {
		return 0, 0
	}
	start, _ := keys.DecodePartition(d.Span.Start) // A topic's boundaries are always partitions.
	end, _ := keys.DecodePartition(d.Span.End)
	return start.Partition, int(end.Partition) - int(start.Partition)
}

// ownerTally counts an owner's replicas as the catalogue assigns them, and its leaders as the nodes
// report them.
type ownerTally struct {
	ranges int
	shares map[base.NodeID]share // has no empty share, because most owners use few nodes
}

func (t *ownerTally) add(node base.NodeID, change share) {
	sum := t.shares[node].plus(change)
	if sum == (share{}) {
		delete(t.shares, node)
		return
	}
	t.shares[node] = sum
}

// tallyOwner adds a range to its owner's tally if `by` is 1, and subtracts it if `by` is -1. That
// includes its leader, whose report can precede the range's record or outlast it.
func (v *View) tallyOwner(d *base.RangeDescriptor, by int) {
	t := v.owners[ownerOf(d)]
	if t == nil {
		t = &ownerTally{shares: make(map[base.NodeID]share)}
		v.owners[ownerOf(d)] = t
	}
	t.ranges += by
	for _, r := range d.Replicas {
		t.add(r.Node, share{replicas: int32(by)})
	}
	for _, r := range v.reports.of(d.Range) {
		if r.IsLeader {
			t.add(r.node, leadership(d, by))
		}
	}
	if t.ranges == 0 {
		delete(v.owners, ownerOf(d))
	}
}

// tallyLeader updates an owner's tally after a node's report of a replica has changed.
func (v *View) tallyLeader(node base.NodeID, was, is Replica) {
	if was.IsLeader == is.IsLeader {
		return
	}
	d := v.Catalogue.Range(is.Range)
	if d == nil {
		return
	}
	by := 1
	if was.IsLeader {
		by = -1
	}
	v.owners[ownerOf(d)].add(node, leadership(d, by))
}

// siblings returns the tally of a range's owner. It returns nil if the range is balanced by the
// nodes' totals alone, because it has no siblings.
func (v *View) siblings(d *base.RangeDescriptor) *ownerTally {
	if t := v.owners[ownerOf(d)]; t != nil && t.ranges > 1 {
		return t
	}
	return nil
}

// share returns what the node will have of an owner once the planned changes have completed. It is
// empty if t is nil.
func (h *host) share(t *ownerTally) share {
	if t == nil {
		return share{}
	}
	if h.planned == nil {
		return t.shares[h.id]
	}
	return t.shares[h.id].plus(h.planned[t])
}

// plan counts a change as complete. It leaves t as it is, because the change may never happen.
func (h *host) plan(t *ownerTally, change share) {
	h.replicas += int(change.replicas)
	h.leaders += int(change.leaders)
	if h.planned == nil {
		h.planned = make(map[*ownerTally]share)
	}
	h.planned[t] = h.planned[t].plus(change)
}
