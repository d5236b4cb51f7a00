package timeline

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// In ordered mode an ack lets the next event of its key go out. So it counts only if it is about
// the latest delivery: else a member could have the next event while another one still works on the
// earlier.

// OpenGroup lets an orderer hand out events to ordered groups. It ends all deliveries by earlier
// orderers.
type OpenGroup struct {
	Partitions []GroupPartition
}

// GroupPartition names a group in a partition.
type GroupPartition struct {
	Partition base.PartitionID
	Group     base.GroupID
}

// ApplyOpenGroup raises the generation of the groups. It leaves out those that are not ordered, or
// were deleted. Every error is fatal.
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

// outdated says whether an ack is not about the latest delivery of an event. recorded is how many
// deliveries the log knows of.
func (s *settler) outdated(w *settlement, recorded uint32) bool {
	return s.g.Policy.Mode == Ordered && w.attempt != recorded+1 && !s.prevalidated
}
