package allocator

import (
	"fmt"
	"maps"
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/observe"
	"github.com/almanacdb/almanac/internal/core/plant"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// A range that should have another protocol gets there in two steps (C7). Its orderer ends the log
// once all replicas are whole. Then a record names those that have reached the end, and these go on
// by the other protocol.

// Ending is a range whose log should end, so that the range can change its protocol.
type Ending struct {
	Range base.RangeID
	To    base.NodeID // the orderer's node
	replication.Seal
}

// ProtocolChange is the change of a range to another protocol.
type ProtocolChange struct {
	Since clock.Mono
	Epoch uint64 // of the range's record before
}

const (
	// maxProtocolChanges is how many ranges change their protocols at a time.
	maxProtocolChanges = 2
	// sealTimeout is how long a range waits for replicas that have not reached the end of its log.
	// Others take their places.
	sealTimeout = 3 * time.Second
	// majoritySealTimeout is the same while half of all or more have not.
	majoritySealTimeout = time.Minute
)

// next returns the protocol by which a range goes on whose log has ended; 0 if it has not.
func (r reports) next(d *base.RangeDescriptor) base.Protocol {
	for _, r := range r.of(d.Range) {
		if own, _ := d.ReplicaOn(r.node); r.Next != 0 && r.Next != d.Protocol && own.Replica == r.Replica.Replica &&
			own.Role != base.RoleOrphan {
			return r.Next
		}
	}
	return 0
}

// Endings returns the ranges whose logs should end now.
func (p *Pass) Endings() (list []Ending) {
	if !p.Complete(p.now) {
		return nil
	}
	for _, id := range slices.Sorted(maps.Keys(p.Passing)) {
		d := p.Catalogue.Range(id)
		if d == nil || p.reports.next(d) == 0 &&
			(p.now.Sub(p.Passing[id].Since) > sealTimeout ||
				d.ConfigEpoch > p.Passing[id].Epoch && p.visit(d, p.now).leader.ConfigEpoch == d.ConfigEpoch) {
			delete(p.Passing, id)
		}
	}
	for _, s := range slices.Concat(p.busy, p.steady, p.chains) {
		d, to := s.RangeDescriptor, p.Catalogue.Protocol(s.RangeDescriptor)
		if _, passes := p.Passing[d.Range]; to == d.Protocol || passes || len(p.Passing) >= maxProtocolChanges ||
			p.switchBlocker(d) != "" {
			continue
		}
		p.Passing[d.Range] = ProtocolChange{p.now, d.ConfigEpoch}
		list = append(list, Ending{
			d.Range, s.leader.node, replication.Seal{To: to, SpanEpoch: d.SpanEpoch, ConfigEpoch: d.ConfigEpoch},
		})
	}
	return list
}

// switchBlocker says why a range cannot change its protocol now; empty if it can. All replicas must be
// whole, so that none is left behind.
func (p *Pass) switchBlocker(d *base.RangeDescriptor) string {
	leader := p.visit(d, p.now).leader
	if leader.node == 0 || leader.SpanEpoch != d.SpanEpoch || leader.ConfigEpoch != d.ConfigEpoch {
		return "nobody orders its commands, as far as placement knows"
	}
	if _, moves := p.moves[d.Range]; moves {
		return "a replica moves to another node"
	}
	for _, r := range d.Replicas {
		is := p.replica(r.Node, d.Range)
		if r.Role != base.RoleVoter && r.Role != base.RoleServing || is.Replica != r.Replica ||
			is.ConfigEpoch != d.ConfigEpoch || !caughtUp(is, leader.Replica) {
			return fmt.Sprintf("the replica on node %d has not got all data yet", r.Node)
		}
	}
	return p.absentReplica(d)
}

// absentReplica says which replica of a range would be left behind if the range changed its protocol now;
// empty if none would.
func (p *Pass) absentReplica(d *base.RangeDescriptor) string {
	for _, r := range d.Replicas {
		switch reason := p.leaveReason(d, r); {
		case r.Role == base.RoleOrphan:
			return fmt.Sprintf("node %d keeps an orphan of it, which nobody has discarded", r.Node)
		case reason != "":
			return reason
		case !p.Alive(r.Node, p.now):
			return fmt.Sprintf("node %d does not answer", r.Node)
		case p.Nodes[r.Node].Stopping:
			return fmt.Sprintf("node %d stops", r.Node)
		}
	}
	return ""
}

// MayChangeProtocol says why the ranges whose records are in a span should not change their
// protocol now; nil if they can. A change that is under way can always be turned round.
func (p *Pass) MayChangeProtocol(records base.Span, from base.Protocol) (err error) {
	for d := range p.Catalogue.Ranges.In(records) {
		if d.Protocol != from || p.reports.next(d) != 0 {
			return nil
		}
		if cause := p.absentReplica(d); cause != "" && err == nil {
			err = fault.New(fault.Unavailable, "range %d cannot change its protocol now: %s",
				d.Range, cause).OnRange(d.Range).
				WithRemedy("try again once almanac cluster status shows no problem")
		}
	}
	return err
}

// ProtocolChanges returns the next steps of the ranges whose logs have ended.
func (p *Pass) ProtocolChanges() (steps []ChainStep) {
	if !p.Complete(p.now) {
		return nil
	}
	for _, s := range p.switching {
		if p.reports.next(s.RangeDescriptor) == base.NoProtocol {
			continue
		}
		if _, known := p.Passing[s.Range]; !known { // an earlier placement ended its log
			p.Passing[s.Range] = ProtocolChange{p.now, s.ConfigEpoch}
		}
		c := p.chain(s)
		steps = append(steps, ChainStep{
			Range:    s.Range,
			Chain:    c,
			Target:   s.Target,
			Decision: c.protocolSwitch(s.Protocol, p.reports.next(s.RangeDescriptor), p.now.Sub(p.Passing[s.Range].Since)),
		})
	}
	return steps
}

// protocolSwitch returns the record with which a range goes on by another protocol. Every replica in it has
// reached the end of the log, so it has all data. The record's epoch is above all that replicas
// have seen. At first the range waits for all that answer.
func (c *Chain) protocolSwitch(from, to base.Protocol, waited time.Duration) (d Decision) {
	patient := waited < sealTimeout || waited < majoritySealTimeout && c.reached(to) <= len(c.Members)/2
	if len(c.Orphans) > 0 { // no other protocol keeps them
		return Decision{
			Waits: c.Orphans[0].Node,
			Reason: fmt.Sprintf("node %d keeps an orphan of it; discard that, and the range goes on",
				c.Orphans[0].Node),
		}
	}
	next := &replication.Configuration{Epoch: c.Epoch}
	var first base.ReplicaID // the last orderer
	var there, away []base.ReplicaDescriptor
	for i := range c.Members {
		m := &c.Members[i]
		next.Epoch = max(next.Epoch, m.Is.ConfigEpoch, m.Is.Term)
		if m.Is.Next != to && !plant.On(plant.SwitchWithLaggard) || m.Lost != "" || m.Is.Replica != m.Replica {
			switch {
			case m.reporting() && patient:
				if from == base.ProtocolChain {
					if d := repairs.first(c); d.Reason != "" {
						return d // only a whole chain tells this replica that the end is committed
					}
				}
				return Decision{
					Waits: m.Node, Reason: fmt.Sprintf("node %d has not reached the end of its log yet", m.Node),
				}
			case from == base.ProtocolChain && m.Role.Writes() && !m.fenced(c.Epoch) && !m.Lapsed && m.reporting():
				return Decision{
					Fence:  m.ReplicaDescriptor,
					Waits:  m.Node,
					Reason: fmt.Sprintf("node %d has not reached the end of its log in time", m.Node),
				}
			case from == base.ProtocolChain && m.Role.Writes() && !m.fenced(c.Epoch) && !m.Lapsed:
				return Decision{
					Waits: m.Node,
					Reason: fmt.Sprintf(
						"node %d has not reached the end of its log, and may still serve reads for some seconds",
						m.Node),
				}
			case from == base.ProtocolChain && m.Role.Writes():
				d.Lapsed = append(d.Lapsed, m.ReplicaDescriptor)
			}
			continue
		}
		if m.Alive {
			first = m.Is.Leader
			there = append(there, m.ReplicaDescriptor)
		} else {
			away = append(away, m.ReplicaDescriptor)
		}
	}
	if len(there) == 0 && len(away) > 0 {
		return Decision{
			Waits: away[0].Node, Reason: fmt.Sprintf("node %d has all its data and does not answer", away[0].Node),
		}
	} else if len(there) == 0 {
		return Decision{Reason: "no replica is left that has all its data"}
	}
	next.Epoch++
	if i := slices.IndexFunc(there, func(r base.ReplicaDescriptor) bool { return r.Replica == first }); i > 0 {
		there[0], there[i] = there[i], there[0]
	}
	next.Members = nextMembers(to, there, away)
	if to == base.ProtocolChain {
		next.Term = next.Epoch
	}
	d.Record, d.Protocol, d.Cause, d.Reason = next, to, observe.Protocol, fmt.Sprintf("it goes on by %v", to)
	return d
}

// reached returns how many replicas that answer have reached the end of the log.
func (c *Chain) reached(to base.Protocol) (n int) {
	for i := range c.Members {
		if m := &c.Members[i]; m.reporting() && m.Is.Next == to {
			n++
		}
	}
	return n
}

// nextMembers returns the members with which a range goes on. Those that are away have all data up to the
// end of the log. A chain puts them out, and takes them back later. Raft goes on without them if
// they are half of all or more.
func nextMembers(to base.Protocol, there, away []base.ReplicaDescriptor) []base.ReplicaDescriptor {
	here, others := base.RoleVoter, base.RoleVoter
	if to == base.ProtocolChain {
		here, others = base.RoleServing, base.RoleOut
	} else if len(away) >= len(there) {
		away = nil
	}
	var list []base.ReplicaDescriptor
	for _, r := range there {
		r.Role = here
		list = append(list, r)
	}
	for _, r := range away {
		r.Role = others
		list = append(list, r)
	}
	return list
}
