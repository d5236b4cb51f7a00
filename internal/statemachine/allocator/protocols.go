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
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// A range switches between Raft and chain replication in two steps (C7). First, once all replicas
// have caught up, the leader appends a final log entry, called the seal. Second, the placement
// service records in the catalogue which replicas have the seal. Those replicas continue under the
// new protocol.

// Ending asks a range's leader to append a final entry to its log, so that the range can change its
// replication protocol. That entry is called the seal.
type Ending struct {
	Range base.RangeID
	To    base.NodeID // the leader's node
	replication.Seal
}

// ProtocolChange tracks a range that is switching to another replication protocol.
type ProtocolChange struct {
	Since clock.Mono
	Epoch uint64 // the range's configuration epoch before the switch
}

const (
	// maxProtocolChanges is the maximum number of ranges that change their protocol concurrently.
	maxProtocolChanges = 2
	// sealTimeout is how long a protocol switch waits for lagging replicas to get the old
	// protocol's final log entry (the seal). Replicas that still lag after the timeout are dropped
	// and replaced.
	sealTimeout = 3 * time.Second
	// majoritySealTimeout is the longer timeout that applies while fewer than a majority of the
	// replicas have the old protocol's complete log.
	majoritySealTimeout = time.Minute
)

// next returns the protocol that a range is switching to. It returns 0 until a replica reports that
// it has the old protocol's final log entry.
func (r reports) next(d *base.RangeDescriptor) base.Protocol {
	for _, r := range r.of(d.Range) {
		sealed := r.Next != 0 && r.Next != d.Protocol
		if !sealed {
			continue
		}
		if own, _ := d.ReplicaOn(r.node); own.Replica == r.Replica.Replica && own.Role != base.RoleOrphan {
			return r.Next
		}
	}
	return 0
}

// Endings returns the ranges that should now start to switch their replication protocol, and
// records them in p.Switching. As the first step, each of these ranges must append a final entry to
// its log.
func (p *Pass) Endings() (list []Ending) {
	if !p.Complete(p.now) {
		return nil
	}
	for _, id := range slices.Sorted(maps.Keys(p.Switching)) {
		if p.switchEnded(id) {
			delete(p.Switching, id)
		}
	}
	for s := range each(p.busy, p.steady, p.chains) {
		d := s.RangeDescriptor
		to := p.Catalogue.Protocol(d)
		if to == d.Protocol || !p.mayStartSwitch(d) {
			continue
		}
		p.Switching[d.Range] = ProtocolChange{p.now, d.ConfigEpoch}
		list = append(list, Ending{
			d.Range, s.leader.node, replication.Seal{To: to, SpanEpoch: d.SpanEpoch, ConfigEpoch: d.ConfigEpoch},
		})
	}
	return list
}

// switchEnded reports whether the protocol switch of a range in p.Switching has completed, or will
// not take place.
func (p *Pass) switchEnded(id base.RangeID) bool {
	d := p.Catalogue.Range(id)
	if d == nil {
		return true
	}
	if p.reports.next(d) != 0 {
		return false // A replica has the seal, and waits for the new record.
	}
	started := p.Switching[id]
	if p.now.Sub(started.Since) > sealTimeout {
		return true
	}
	return d.ConfigEpoch > started.Epoch && p.visit(d, p.now).leader.ConfigEpoch == d.ConfigEpoch
}

// mayStartSwitch reports whether a range may start to change its protocol in this pass.
func (p *Pass) mayStartSwitch(d *base.RangeDescriptor) bool {
	if _, started := p.Switching[d.Range]; started || len(p.Switching) >= maxProtocolChanges {
		return false
	}
	return p.switchBlocker(d) == "" && p.Catalogue.MergeOf(d.Range) == nil
}

// switchBlocker returns the reason why a range cannot change its protocol now, or "" if it can. All
// replicas must have caught up first, because the switch would drop a lagging replica.
func (p *Pass) switchBlocker(d *base.RangeDescriptor) string {
	leader := p.visit(d, p.now).leader
	if leader.node == 0 || leader.SpanEpoch != d.SpanEpoch || leader.ConfigEpoch != d.ConfigEpoch {
		return "placement knows of no current leader for it"
	}
	if _, moves := p.moves[d.Range]; moves {
		return "a replica is moving to another node"
	}
	for _, r := range d.Replicas {
		is := p.replica(r.Node, d.Range)
		current := is.Replica == r.Replica && is.ConfigEpoch == d.ConfigEpoch
		if !r.Role.Settled() || !current || !caughtUp(is, leader.Replica) {
			return fmt.Sprintf("the replica on node %d has not caught up yet", r.Node)
		}
	}
	return p.absentReplica(d)
}

// absentReplica checks whether the range would lose a replica if it changed its protocol now. It
// returns a description of that replica, or "" if there is none.
func (p *Pass) absentReplica(d *base.RangeDescriptor) string {
	for _, r := range d.Replicas {
		switch reason := p.leaveReason(d, r); {
		case r.Role == base.RoleOrphan:
			return fmt.Sprintf("node %d holds an orphaned replica that has not been discarded", r.Node)
		case reason != "":
			return reason
		case !p.Alive(r.Node, p.now):
			return fmt.Sprintf("node %d is unreachable", r.Node)
		case p.Nodes[r.Node].Stopping:
			return fmt.Sprintf("node %d is shutting down", r.Node)
		}
	}
	return ""
}

// MayChangeProtocol returns an error if a set of ranges is not ready to change its replication
// protocol. The argument `records` is the span of the ranges' catalogue records. The argument
// `from` is the protocol that their policy currently specifies. If a switch is already in progress,
// the result is nil, so that a user can always reverse it.
func (p *Pass) MayChangeProtocol(records base.Span, from base.Protocol) (err error) {
	for d := range p.Catalogue.Ranges.In(records) {
		if d.Protocol != from || p.reports.next(d) != 0 {
			return nil
		}
		if cause := p.absentReplica(d); cause != "" && err == nil {
			err = fault.New(fault.Unavailable, "range %d cannot change its protocol now: %s",
				d.Range, cause).OnRange(d.Range).
				WithRemedy("retry once `almanac cluster status` shows no problems")
		}
	}
	return err
}

// ProtocolChanges returns the next step for each range that is switching its replication protocol.
// It includes only ranges that have already appended the final entry under the old protocol.
func (p *Pass) ProtocolChanges() (steps []ChainStep) {
	if !p.Complete(p.now) {
		return nil
	}
	for _, s := range p.switching {
		if p.reports.next(s.RangeDescriptor) == base.NoProtocol {
			continue
		}
		if _, known := p.Switching[s.Range]; !known { // the previous placement leader started this switch
			p.Switching[s.Range] = ProtocolChange{p.now, s.ConfigEpoch}
		}
		c := p.chain(s)
		steps = append(steps, ChainStep{
			Range:  s.Range,
			Chain:  c,
			Target: s.Target,
			Decision: c.protocolSwitch(s.Protocol, p.reports.next(s.RangeDescriptor),
				p.now.Sub(p.Switching[s.Range].Since)),
		})
	}
	return steps
}

// protocolSwitch computes the catalogue record that a range will have under its new protocol. The
// record lists only replicas that have the complete log of the old protocol. Its configuration
// epoch is higher than every epoch and term that the replicas report.
//
// If a reachable replica is lagging, protocolSwitch returns a decision to wait. sealTimeout and
// majoritySealTimeout limit that wait.
func (c *Chain) protocolSwitch(from, to base.Protocol, waited time.Duration) (d Decision) {
	timeout := sealTimeout
	if c.reached(to) <= len(c.Members)/2 {
		timeout = majoritySealTimeout
	}
	patient := waited < timeout
	if len(c.Orphans) > 0 { // orphans are former chain members that kept their data; Raft has no such role
		return Decision{
			Waits: c.Orphans[0].Node,
			Reason: fmt.Sprintf(
				"node %d holds an orphaned replica; discard it so that the protocol change can continue",
				c.Orphans[0].Node),
		}
	}
	next := &replication.Configuration{Epoch: c.Epoch}
	var first base.ReplicaID // the last leader under the old protocol
	var there, away []base.ReplicaDescriptor
	for i := range c.Members {
		m := &c.Members[i]
		next.Epoch = max(next.Epoch, m.Report.ConfigEpoch, m.Report.Term)
		if m.Report.Next != to || m.Lost != "" || m.Report.Replica != m.Replica {
			// The new record drops this replica. If it serves a chain's reads, it must stop first.
			inWritePath := from == base.ProtocolChain && m.Role.Writes()
			mayServeReads := inWritePath && !m.fenced(c.Epoch) && !m.Lapsed
			switch {
			case m.reporting() && patient:
				if from == base.ProtocolChain {
					if d := repairs.first(c); d.Reason != "" {
						// Repair the chain before waiting for the lagging replica. That replica
						// must learn that the old protocol's last log entry is committed, and only
						// a working chain can tell it.
						return d
					}
				}
				return Decision{
					Waits:  m.Node,
					Reason: fmt.Sprintf("node %d has not yet applied the last entry of the old protocol's log", m.Node),
				}
			case mayServeReads && m.reporting():
				return Decision{
					Fence: m.ReplicaDescriptor,
					Waits: m.Node,
					Reason: fmt.Sprintf("node %d did not apply the last entry of the old protocol's log in time",
						m.Node),
				}
			case mayServeReads:
				return Decision{
					Waits: m.Node,
					Reason: fmt.Sprintf(
						"node %d has not applied the last entry of the old protocol's log, and may still serve reads "+
							"for a few seconds",
						m.Node),
				}
			case inWritePath:
				d.Lapsed = append(d.Lapsed, m.ReplicaDescriptor)
			}
			continue
		}
		if m.Alive {
			first = m.Report.Leader
			there = append(there, m.ReplicaDescriptor)
		} else {
			away = append(away, m.ReplicaDescriptor)
		}
	}
	if len(there) == 0 && len(away) > 0 {
		return Decision{
			Waits:  away[0].Node,
			Reason: fmt.Sprintf("node %d has all of the range's data but is unreachable", away[0].Node),
		}
	} else if len(there) == 0 {
		return Decision{Reason: "no remaining replica has all of the range's data"}
	}
	next.Epoch++
	if i := slices.IndexFunc(there, func(r base.ReplicaDescriptor) bool { return r.Replica == first }); i > 0 {
		there[0], there[i] = there[i], there[0]
	}
	next.Members = nextMembers(to, there, away)
	if to == base.ProtocolChain {
		next.Term = next.Epoch
	}
	d.Record = next
	d.Protocol = to
	d.Cause = observe.Protocol
	d.Reason = fmt.Sprintf("it switches to %v", to)
	return d
}

// reached counts the replicas that report having the old protocol's final log entry.
func (c *Chain) reached(to base.Protocol) (n int) {
	for i := range c.Members {
		if m := &c.Members[i]; m.reporting() && m.Report.Next == to {
			n++
		}
	}
	return n
}

// nextMembers returns the replicas that a range will have under its new protocol. The argument
// `there` lists the reachable replicas, and `away` lists the unreachable ones. All of them have the
// complete log of the old protocol.
//
// What happens to the unreachable replicas depends on the new protocol:
//   - In a chain, they get the role RoleOut, so that they can rejoin later.
//   - In Raft, they remain voters if they are a minority. Otherwise they are dropped.
func nextMembers(to base.Protocol, there, away []base.ReplicaDescriptor) []base.ReplicaDescriptor {
	here := base.RoleVoter
	others := base.RoleVoter
	if to == base.ProtocolChain {
		here = base.RoleServing
		others = base.RoleOut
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
