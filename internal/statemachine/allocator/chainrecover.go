package allocator

import (
	"fmt"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
)

// recovered plans a restart of the chain from a single replica, the one on node `on`. The restart
// waits until no other replica can serve reads. The other replicas in `all` become orphans: they
// keep their data but leave the chain.
//
// The second result, `loses`, is a message that tells the user which log entries could be lost.
func (c *Chain) recovered(
	d *base.RangeDescriptor, on base.NodeID, all []Member,
) (next Decision, loses string, err error) {
	i := slices.IndexFunc(all, func(m Member) bool { return m.Node == on })
	if i < 0 {
		return next, "", notOn(d, on)
	}
	if whole := slices.IndexFunc(c.Members, func(m Member) bool { return m.canServe() }); whole >= 0 {
		return next, "", fault.New(fault.Invalid,
			"recovery is not needed: node %d is reachable and has all data of range %d",
			c.Members[whole].Node, d.Range).
			WithRemedy("check the chain's state with `almanac cluster chains`")
	}
	from := all[i]
	if !from.reporting() {
		return next, "", fault.New(fault.Invalid, "node %d is not currently reporting a replica of range %d",
			on, d.Range).
			WithRemedy("restart the node, or choose another node listed by `almanac cluster chains`")
	}
	if from.Report.Commit == 0 {
		return next, "", fault.New(fault.Invalid, "the replica of range %d on node %d has no data yet", d.Range, on).
			WithRemedy("choose another node listed by `almanac cluster chains`")
	}
	loses = fmt.Sprintf("its log ends at entry %d", from.Report.Last)
	switch awaited := c.awaitedReplica(); {
	case awaited.Report.Replica != awaited.Replica:
		loses += fmt.Sprintf(", and it is unknown how many more entries node %d has", awaited.Node)
	case awaited.Report.Last > from.Report.Last:
		loses += fmt.Sprintf(", and node %d also had entries %d to %d",
			awaited.Node, from.Report.Last+1, awaited.Report.Last)
	default:
		loses += fmt.Sprintf(", and node %d had no later entries at its last report", awaited.Node)
	}
	alone := from.ReplicaDescriptor
	alone.Role = base.RoleServing
	record := c.nextRecord([]base.ReplicaDescriptor{alone}, slices.Delete(all, i, i+1))
	return c.afterRelease(record, fmt.Sprintf("a user requested recovery from the data of node %d", on)), loses, nil
}

// discarded plans the removal of an orphan from the chain's catalogue record. An orphan is a
// replica that has left the chain but still has its data (see Chain.Orphans). The argument `on` is
// the orphan's node, which destroys the data after the removal.
func (c *Chain) discarded(d *base.RangeDescriptor, on base.NodeID) (next Decision, loses string, err error) {
	i := slices.IndexFunc(c.Orphans, func(m Member) bool { return m.Node == on })
	if r, there := d.ReplicaOn(on); !there {
		return next, "", notOn(d, on)
	} else if i < 0 {
		return next, "", fault.New(fault.Invalid, "the replica of range %d on node %d is not an orphan: its role is %v",
			d.Range, on, r.Role).
			WithRemedy("discard only orphans; to relocate any other replica, use `almanac cluster move`")
	}
	loses = fmt.Sprintf("its log ends at entry %d", c.Orphans[i].Report.Last)
	if !c.Orphans[i].reporting() {
		loses = "the node is unreachable, so the contents of its replica are unknown"
	}
	c.Orphans = slices.Delete(c.Orphans, i, i+1)
	next = c.decide(c.replicas(), fmt.Sprintf("a user discarded the orphaned replica on node %d", on))
	return next, loses, c.Allows(next.Record)
}

func notOn(d *base.RangeDescriptor, n base.NodeID) error {
	var on []base.NodeID
	for _, r := range d.Replicas {
		on = append(on, r.Node)
	}
	return fault.New(fault.Invalid, "range %d has no replica on node %d",
		d.Range, n).WithRemedy("choose one of the range's nodes: %v", on)
}
