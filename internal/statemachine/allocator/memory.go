package allocator

import (
	"maps"
	"math"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
)

// Every replica takes memory, even if it is empty, and a node whose replicas fill its budget does
// little but collect garbage. Placement therefore creates no range on request that would take a
// node's replicas above a share of that budget. Existing ranges still split by size, and are
// repaired.

// These estimates come from heap profiles. An idle replica takes 13 KiB. A queue with eight
// partitions, a few jobs and a worker takes 40 KiB, and each further partition about 1 KiB.
const (
	replicaBytes      = 16 << 10
	topicReplicaBytes = 32 << 10
	partitionBytes    = 1 << 10
)

// MemoryShare is the percentage of a node's memory budget that its replicas may take.
type MemoryShare int64

const (
	// ShareForNew applies to new topics and keyspaces, and to optional splits and moves.
	ShareForNew MemoryShare = 33
	// ShareForBegun applies to requested splits, and to the ranges of a restore. A restore checks
	// ShareForNew before it begins, and should then finish even if its estimate was low.
	ShareForBegun MemoryShare = 40
)

// Of returns the share of a node's budget in bytes. There is no limit if the budget is unknown.
func (s MemoryShare) Of(c Capacity) int64 {
	if c.MemoryLimit == 0 {
		return math.MaxInt64
	}
	return int64(c.MemoryLimit/100) * int64(s)
}

// Budget returns the memory budget, in MiB, whose share holds the given bytes.
func (s MemoryShare) Budget(bytes int64) int64 { return CeilMiB((bytes/int64(s) + 1) * 100) }

// ReplicaMemory estimates the memory for one replica of each of some ranges, which have the given
// number of partitions in total. The ranges of a keyspace have none.
func ReplicaMemory(ranges, partitions int) int64 {
	if partitions == 0 {
		return int64(ranges) * replicaBytes
	}
	return int64(ranges)*topicReplicaBytes + int64(partitions)*partitionBytes
}

func memoryOf(d *base.RangeDescriptor) int64 {
	_, partitions := partitionsOf(d)
	return ReplicaMemory(1, partitions)
}

// freeMemory returns how much more memory the replicas of a node may take.
func (v *View) freeMemory(id base.NodeID, share MemoryShare) int64 {
	var c Capacity
	if n := v.Nodes[id]; n != nil {
		c = n.Capacity
	}
	return share.Of(c) - v.tallies[id].memory
}

// CheckMemory returns an error if a node lacks the memory for its replicas of some new ranges.
func (v *View) CheckMemory(ranges []base.RangeDescriptor, share MemoryShare) error {
	needed := make(map[base.NodeID]int64)
	for i := range ranges {
		for _, r := range ranges[i].Replicas {
			needed[r.Node] += memoryOf(&ranges[i])
		}
	}
	for _, id := range slices.Sorted(maps.Keys(needed)) {
		if err := v.checkMemoryOf(id, needed[id], share); err != nil {
			return err
		}
	}
	return nil
}

// CheckMemoryToSplit returns an error if a node lacks the memory for the second half of a range.
func (v *View) CheckMemoryToSplit(d *base.RangeDescriptor, share MemoryShare) error {
	_, partitions := partitionsOf(d)
	needed := ReplicaMemory(2, partitions) - ReplicaMemory(1, partitions)
	for _, r := range d.Replicas {
		if err := v.checkMemoryOf(r.Node, needed, share); err != nil {
			return err
		}
	}
	return nil
}

// checkMemoryOf fails with fault.TooLarge, which no client retries. Its remedy omits new nodes,
// because a topic gets more ranges in a larger cluster, and each node as many replicas as before.
func (v *View) checkMemoryOf(id base.NodeID, needed int64, share MemoryShare) error {
	if needed <= v.freeMemory(id, share) {
		return nil
	}
	c, t := v.Nodes[id].Capacity, v.tallies[id]
	return fault.New(fault.TooLarge,
		"node %d has no memory for more ranges: its %d replicas and the new ones would take over %d MiB, "+
			"which is the limit of %d %% of its --memory",
		id, t.replicas, share.Of(c)>>20, share).
		WithRemedy("delete unused topics, queues or keyspaces, or restart the nodes with more --memory, such as %dMiB",
			max(share.Budget(t.memory+needed), 2*CeilMiB(int64(c.MemoryLimit))))
}
