package allocator

import (
	"cmp"
	"fmt"
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

// ChainState describes a chain for display to administrators.
type ChainState struct {
	Range       base.RangeID
	Keyspace    base.KeyspaceID
	Topic       base.TopicID
	Epoch, Term uint64 // from the chain's configuration record
	State       string // summary of the chain's health, such as ChainServing or ChainRepairing
	// Waits is a message for administrators. It says what is blocking the chain and how to fix
	// that. It is empty if nothing is blocking the chain.
	Waits   string
	Wanted  int // the target number of replicas
	Members []MemberState
}

// MemberState describes one replica of a chain for display to administrators. ChainState lists its
// members in chain order.
type MemberState struct {
	Node    base.NodeID
	Replica base.ReplicaID
	Role    base.Role
	Report  Replica       // the latest reported state; zero if not reported
	Lease   time.Duration // the node's read lease expires within this time; 0 if the node has no lease
	Writes  uint8         // percentage of the chain's recent writes that clients sent to this replica's node
	Reason  string        // why the replica is not fully serving; empty if it is
}

// Lag estimates how far a member is behind the head of the chain, in bytes of log. If the member
// has no data yet, Lag returns the size of the range.
func (s *ChainState) Lag(m *MemberState) uint64 {
	i := slices.IndexFunc(s.Members, func(m MemberState) bool { return m.Role.Writes() })
	if i < 0 {
		return 0
	}
	head := &s.Members[i].Report
	if m.Report.Commit == 0 {
		return head.Bytes
	}
	return (head.Last - min(m.Report.Last, head.Last)) * head.EntrySize
}

// The states of chains.
const (
	ChainServing     = "serving"     // all replicas are serving
	ChainRepairing   = "repairing"   // replicas are being added or removed, or are catching up
	ChainSwitching   = "switching"   // the range is changing to another replication protocol
	ChainShort       = "short"       // there are too few replicas, and no node can host another
	ChainUnavailable = "unavailable" // all replicas that are known to hold the complete data are unreachable
	ChainLost        = "lost"        // all replicas that were known to hold the complete data are permanently lost
)

// ChainStates returns the states of chain-replicated ranges, one page at a time. The span `of`
// selects the ranges by their catalogue keys. If more ranges remain, the second result is the
// catalogue key at which the next page starts.
func (p *Pass) ChainStates(of base.Span) (list []ChainState, next []byte) {
	scanned := 0
	for d := range p.Catalogue.Ranges.In(of) {
		if scanned == maxRangesPerPage || len(list) == maxChainsPerPage {
			return list, catalogue.RangeKey(d.Span)
		}
		scanned++
		if d.Protocol == base.ProtocolChain {
			list = append(list, p.chainState(d))
		}
	}
	return list, nil
}

// maxChainsPerPage is the maximum number of chains that one call of ChainStates returns.
const maxChainsPerPage = 1 << 10

// ChainState returns the state of one range. It fails if the range does not exist or is not a
// chain.
func (p *Pass) ChainState(id base.RangeID) (s ChainState, err error) {
	d, err := chainRange(p.View, id)
	if err != nil {
		return s, err
	}
	return p.chainState(d), nil
}

// chainRange returns the descriptor of a range, or an error if the range does not exist or is not a
// chain.
func chainRange(v *View, id base.RangeID) (*base.RangeDescriptor, error) {
	d := v.Catalogue.Range(id)
	if d == nil {
		return nil, fault.New(fault.NotFound, "there is no range %d", id).WithRemedy("see `almanac cluster ranges`")
	}
	if d.Protocol != base.ProtocolChain {
		return nil, fault.New(fault.Invalid, "range %d is not a chain: its replication protocol is %v",
			id, d.Protocol).OnRange(id).WithRemedy("see `almanac cluster ranges`")
	}
	return d, nil
}

func (p *Pass) chainState(d *base.RangeDescriptor) ChainState {
	c := p.chain(p.visit(d, p.now))
	s := ChainState{
		Range: d.Range, Keyspace: d.Keyspace, Topic: d.Topic, Epoch: c.Epoch, Term: c.Term, Wanted: c.Wanted,
	}
	for i, m := range slices.Concat(c.Members, c.Orphans) {
		s.Members = append(s.Members, MemberState{
			Node:    m.Node,
			Replica: m.Replica,
			Role:    m.Role,
			Report:  m.Report,
			Lease:   p.Leases.Left(m.ReplicaDescriptor, p.now),
			Writes:  c.share(i),
			Reason:  c.notServingReason(&m),
		})
	}
	if !p.Complete(p.now) {
		s.State = ChainRepairing
		s.Waits = "the cluster has a new leader, which is waiting for all nodes to report; this takes a few seconds"
		return s
	}
	if to := p.reports.next(d); to != 0 {
		s.State = ChainSwitching
		s.Waits = c.protocolSwitch(d.Protocol, to, 0).Reason
		return s
	}
	s.State, s.Waits = p.chainHealth(d.Range, c)
	return s
}

// chainHealth returns the state of a chain, and a sentence that tells an administrator what the
// chain is waiting for.
func (p *Pass) chainHealth(id base.RangeID, c *Chain) (state, waits string) {
	if m := c.awaitedReplica(); m != nil {
		recover := ""
		if next := c.longestLog(); next != nil {
			recover = fmt.Sprintf(", or recover from the data on node %d: almanac cluster chain recover %d --from %d",
				next.Node, id, next.Node)
		}
		if !slices.ContainsFunc(c.Members, func(m Member) bool {
			return m.Role == base.RoleServing && p.mayReturn(m.ReplicaDescriptor)
		}) {
			return ChainLost, m.Lost +
				", and no other replica is known to have all data; restore the range's keys from a backup" +
				recover
		}
		return ChainUnavailable, m.describe(p.now) +
			" has all data, and the other replicas may lack acknowledged writes; restart that node" + recover
	}
	if next := c.Next(); next.Reason != "" {
		return ChainRepairing, next.Reason + "; no action is needed"
	}
	for i := range c.Members {
		m := &c.Members[i]
		stalledByPeer := m.reporting() && m.waited() >= stallTimeout && m.Report.WaitsFor != m.Replica
		switch {
		case stalledByPeer && c.member(m.Report.WaitsFor) != nil:
			return ChainRepairing, fmt.Sprintf(
				"node %d has waited %v for %s; the chain will continue automatically, without that node if necessary",
				m.Node, m.waited().Round(time.Second/10), c.member(m.Report.WaitsFor).describe(p.now))
		case m.Role == base.RoleServing && m.effective(c.Epoch):
		case !m.Alive:
			return ChainRepairing, fmt.Sprintf(
				"%s; restart it, or it will be replaced %v after its last heartbeat",
				m.describe(p.now), p.DownAfter)
		default:
			return ChainRepairing, fmt.Sprintf("%s: %s; no action is needed", m.describe(p.now), c.notServingReason(m))
		}
	}
	if n := c.staying(); n < c.Wanted {
		if p.spare(p.Catalogue.Range(id), p.usable) != nil {
			return ChainRepairing, fmt.Sprintf("it has %d of %d replicas, and waits for its turn; no action is needed",
				n, c.Wanted)
		}
		waits = fmt.Sprintf("it has %d of %d replicas, and no node can host another; start a new node with --join",
			n, c.Wanted)
		if p.roomiest(p.Catalogue.Range(id)) != nil {
			waits += ", or free the disk space that `almanac cluster status` asks for"
		}
		if len(c.Orphans) > 0 {
			waits += fmt.Sprintf(", or discard the orphaned replica on node %d: almanac cluster chain discard %d %d",
				c.Orphans[0].Node, id, c.Orphans[0].Node)
		}
		return ChainShort, waits
	}
	return ChainServing, ""
}

// longestLog returns the replica with the longest log among those that are still reporting. It
// returns nil if none of them has committed data.
func (c *Chain) longestLog() (best *Member) {
	for i := range c.Members {
		m := &c.Members[i]
		if !m.reporting() || m.Report.Commit == 0 {
			continue
		}
		if best == nil || m.Report.Last > best.Report.Last {
			best = m
		}
	}
	return best
}

// describe formats the replica's node ID and role for a message. If the node is unreachable, it
// adds how long the node has been silent.
func (m *Member) describe(now clock.Mono) string {
	if m.Alive || m.LastHeard == 0 {
		return fmt.Sprintf("node %d (%v)", m.Node, m.Role)
	}
	return fmt.Sprintf("node %d (%v, unreachable for %v)", m.Node, m.Role, now.Sub(m.LastHeard).Round(time.Second))
}

// mayReturn reports whether a replica can still come back with its data: its node has not been
// removed and has not lost its stores.
func (v *View) mayReturn(r base.ReplicaDescriptor) bool {
	return v.Catalogue.Node(r.Node) != nil && !v.Lost(r)
}

// notServingReason explains why replica m is not fully serving, in words meant for an
// administrator. It returns "" if the replica is fully serving.
func (c *Chain) notServingReason(m *Member) string {
	switch {
	case m.Role == base.RoleOrphan:
		return cmp.Or(m.Lost,
			"it was orphaned by a recovery, and keeps its data until a user recovers from it or discards it")
	case m.Lost+m.Fails != "":
		return cmp.Or(m.Lost, m.Fails)
	case !m.Alive:
		return fmt.Sprintf("node %d is unreachable", m.Node)
	case m.diskStalled() && m.Role != base.RoleServing:
		return "its disk is stalled"
	case m.Leaves != "":
		return m.Leaves
	case m.Role == base.RoleSyncing && c.inBackoff(m):
		return "it was evicted several times recently, so it waits a minute before it rejoins"
	case m.Role == base.RoleSyncing:
		return fmt.Sprintf("it is catching up, and has %d of %d log entries", m.Report.Commit, c.commit())
	case m.Role == base.RoleOut:
		return "it was evicted, and is about to catch up"
	case !m.effective(c.Epoch):
		return "it has not yet applied all entries committed before the chain's last change"
	case m.Role == base.RoleJoining:
		return "it has all data, and is about to serve"
	}
	return ""
}
