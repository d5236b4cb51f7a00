package allocator

import (
	"fmt"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
)

// recovered has a chain go on with the data of one replica alone, once nobody else answers reads
// any more. The others of all its replicas become orphans. It also says what else they had.
func (c *Chain) recovered(
	d *base.RangeDescriptor, on base.NodeID, all []Member,
) (next Decision, loses string, err error) {
	i := slices.IndexFunc(all, func(m Member) bool { return m.Node == on })
	if i < 0 {
		return next, "", notOn(d, on)
	}
	if whole := slices.IndexFunc(c.Members, func(m Member) bool {
		return m.Role == base.RoleServing && m.reporting()
	}); whole >= 0 {
		return next, "", fault.New(fault.Invalid, "node %d has all data of range %d and answers",
			c.Members[whole].Node, d.Range).
			WithRemedy("nothing is to be recovered: see almanac cluster chains")
	}
	from := all[i]
	if !from.reporting() {
		return next, "", fault.New(fault.Invalid, "node %d does not report a replica of range %d now", on, d.Range).
			WithRemedy("start it again, or name another node of almanac cluster chains")
	}
	if from.Is.Commit == 0 {
		return next, "", fault.New(fault.Invalid, "the replica of range %d on node %d has no data yet", d.Range, on).
			WithRemedy("name another node of almanac cluster chains")
	}
	loses = fmt.Sprintf("its log ends at entry %d", from.Is.Last)
	switch awaited := c.awaitedReplica(); {
	case awaited.Is.Replica != awaited.Replica:
		loses += fmt.Sprintf(", and nobody knows how many more node %d has", awaited.Node)
	case awaited.Is.Last > from.Is.Last:
		loses += fmt.Sprintf(", and node %d also had those from %d to %d", awaited.Node, from.Is.Last+1, awaited.Is.Last)
	default:
		loses += fmt.Sprintf(", and node %d had no later ones when it reported last", awaited.Node)
	}
	alone := from.ReplicaDescriptor
	alone.Role = base.RoleServing
	record := c.nextRecord([]base.ReplicaDescriptor{alone}, slices.Delete(all, i, i+1))
	return c.afterRelease(record, fmt.Sprintf("a user has it go on with the data of node %d", on)), loses, nil
}

// discarded strikes off an orphan, whose node then destroys its data.
func (c *Chain) discarded(d *base.RangeDescriptor, on base.NodeID) (next Decision, loses string, err error) {
	i := slices.IndexFunc(c.Orphans, func(m Member) bool { return m.Node == on })
	if r, there := d.ReplicaOn(on); !there {
		return next, "", notOn(d, on)
	} else if i < 0 {
		return next, "", fault.New(fault.Invalid, "range %d uses its replica on node %d, which is %v",
			d.Range, on, r.Role).
			WithRemedy("discard orphans only; almanac cluster move takes another replica to another node")
	}
	loses = fmt.Sprintf("its log ends at entry %d", c.Orphans[i].Is.Last)
	if !c.Orphans[i].reporting() {
		loses = "it does not answer, so nobody knows what it has"
	}
	c.Orphans = slices.Delete(c.Orphans, i, i+1)
	next = c.decide(c.replicas(), fmt.Sprintf("a user discards what node %d kept", on))
	return next, loses, c.Allows(next.Record)
}

func notOn(d *base.RangeDescriptor, n base.NodeID) error {
	var on []base.NodeID
	for _, r := range d.Replicas {
		on = append(on, r.Node)
	}
	return fault.New(fault.Invalid, "range %d has no replica on node %d",
		d.Range, n).WithRemedy("it is on nodes %v", on)
}
