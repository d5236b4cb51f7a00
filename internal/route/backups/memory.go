package backups

import (
	"cmp"
	"context"
	"slices"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/allocator"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

// CheckMemory returns an error if the nodes lack the memory for the ranges of all targets together.
// Placement would otherwise stop the restore halfway. Each target must have passed Backups.Check.
func (b *Backups) CheckMemory(ctx context.Context, targets []Target) error {
	reply, err := b.opts.Router.CallPlacement(ctx, &wire.PlacementRequest{Reports: true})
	if err != nil || checkMemory(reply.Reports, targets) == nil {
		return err
	}
	// The nodes' figures already include whatever an interrupted restore has created.
	var missing []Target
	for _, t := range targets {
		begun, err := b.find(ctx, &t.Owner, t.interimName())
		if err != nil {
			return err
		}
		if begun == nil && !t.Complete {
			missing = append(missing, t)
		}
	}
	return checkMemory(reply.Reports, missing)
}

// checkMemory estimates whether the replicas of some targets fit on the nodes.
func checkMemory(reports []wire.NodeReport, targets []Target) error {
	nodes := slices.DeleteFunc(slices.Clone(reports), func(r wire.NodeReport) bool {
		return !r.Alive || r.Heartbeat.Capacity.MemoryLimit == 0
	})
	if len(nodes) == 0 {
		return nil
	}
	defaultReplicas := catalogue.DefaultReplicas(len(reports))
	fullest := slices.MaxFunc(nodes, func(a, b wire.NodeReport) int {
		return cmp.Compare(a.Status.Memory, b.Status.Memory)
	})
	if defaultReplicas == 1 {
		nodes = []wire.NodeReport{fullest} // A second node gets no ranges by default.
	}
	var oneCopy, needed, free int64
	for i := range targets {
		t := &targets[i]
		bytes := t.memory(len(nodes))
		oneCopy += bytes
		needed += bytes * int64(min(cmp.Or(t.placement.Replicas, defaultReplicas), len(nodes)))
	}
	for _, n := range nodes {
		room := allocator.ShareForNew.Of(n.Heartbeat.Capacity) - n.Status.Memory
		free += min(max(room, 0), oneCopy) // A node holds at most one replica of each range.
	}
	if needed <= free {
		return nil
	}
	return fault.New(fault.TooLarge,
		"the nodes have no memory for the ranges of this restore: its replicas would take %d MiB, and only %d MiB "+
			"are left below the limit of %d %% of each node's --memory",
		allocator.CeilMiB(needed), free>>20, allocator.ShareForNew).
		WithRemedy("restart the nodes with a --memory above %dMiB, or select less with --keyspace and --topic",
			allocator.ShareForNew.Budget(fullest.Status.Memory+needed/int64(len(nodes))))
}

// memory estimates the memory for one replica of each range that the restore creates for a target.
func (t *Target) memory(nodes int) int64 {
	topic := t.Owner.Topic
	if topic == nil {
		return allocator.ReplicaMemory(len(t.Parts), 0)
	}
	// A restored topic has the boundaries of a new one, and also those of the backup.
	boundaries := allocator.InitialBoundaries(topic, nodes)
	for _, p := range t.Parts {
		boundaries = append(boundaries, p.From)
	}
	slices.Sort(boundaries)
	return allocator.ReplicaMemory(len(slices.Compact(boundaries))-1, int(topic.Partitions))
}
