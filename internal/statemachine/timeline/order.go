package timeline

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// In ordered mode, an ack releases the next event with the same ordering key. An ack is therefore
// accepted only if it is for the latest delivery of its event. Otherwise a stale ack could let one
// member receive the next event while another member is still processing the earlier one.

// OpenGroup is the command that a new leader must commit before it delivers events to groups in
// ordered mode. It invalidates all deliveries that earlier leaders made, so that their acks are
// rejected.
type OpenGroup struct {
	Partitions []GroupPartition
}

// GroupPartition identifies a group in one partition.
type GroupPartition struct {
	Partition base.PartitionID
	Group     base.GroupID
}

// ApplyOpenGroup increments the generation number of each listed group, which invalidates the acks
// of earlier deliveries. It skips groups that are deleted or not in ordered mode. Every error is
// fatal.
func ApplyOpenGroup(v storage.View, o *OpenGroup) error {
	for _, l := range o.Partitions {
		p := newPartition(l.Partition)
		g, ok, err := p.readGroup(v, l.Group)
		if err == nil && ok && g.Policy.Mode == Ordered {
			g.Generation++
			err = v.Set(p.groupKey(l.Group), appendGroup(nil, &g))
		}
		if err != nil {
			return fatal(err)
		}
	}
	return nil
}

// outdated reports whether an ack must be rejected as stale. This happens only in ordered mode,
// when the ack is not for the event's latest delivery. The argument `recorded` is the number of
// deliveries before the latest one, according to the event's retry entry.
func (s *settler) outdated(w *settlement, recorded uint32) bool {
	return s.g.Policy.Mode == Ordered && w.attempt != recorded+1 && !s.prevalidated
}
