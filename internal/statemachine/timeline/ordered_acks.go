package timeline

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// In ordered mode, acking an event allows the next event with the same ordering key to be
// delivered. An ack is therefore accepted only for the event's most recent delivery. A stale ack
// could let one member receive the next event while another member is still processing the earlier
// one.

// OpenGroup is the command that a new leader must commit before it delivers events to groups in
// ordered mode. It invalidates all deliveries that earlier leaders made, so that their acks are
// rejected.
type OpenGroup struct {
	Partitions []GroupPartition
}

// GroupPartition identifies a consumer group's state in one partition.
type GroupPartition struct {
	Partition base.PartitionID
	Group     base.GroupID
}

// ApplyOpenGroup increments the generation number of each listed group, so that acks for earlier
// deliveries are rejected. It skips groups that are deleted or not in ordered mode. Every error is
// fatal.
func ApplyOpenGroup(v storage.View, o *OpenGroup) error {
	for _, l := range o.Partitions {
		p := newPartition(l.Partition)
		g, ok, err := p.readGroup(v, l.Group)
		if err != nil {
			return fatal(err)
		}
		if !ok || g.Policy.Mode != Ordered {
			continue
		}
		g.Generation++
		if err := p.writeGroup(v, &g); err != nil {
			return fatal(err)
		}
	}
	return nil
}

// outdated reports whether an ack is stale and must be rejected. An ack is stale if the group is in
// ordered mode and the ack is not for the event's most recent delivery. The argument `recorded` is
// the number of earlier deliveries, as stored in the event's retry entry.
func (s *settler) outdated(w *settlement, recorded uint32) bool {
	return s.g.Policy.Mode == Ordered && w.attempt != recorded+1 && !s.prevalidated
}
