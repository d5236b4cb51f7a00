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

// ChainState is what users see of a chain.
type ChainState struct {
	Range       base.RangeID
	Keyspace    base.KeyspaceID
	Topic       base.TopicID
	Epoch, Term uint64 // of its record
	State       string // one of those below
	Waits       string // for what the chain waits, and what helps, in a sentence; empty if it waits for nothing
	Wanted      int    // replicas that it should have
	Members     []MemberState
}

// MemberState is what users see of a chain's replica. The members of a ChainState stand in the
// chain's order.
type MemberState struct {
	Node    base.NodeID
	Replica base.ReplicaID
	Role    base.Role
	Is      Replica       // as its node reported it last; zero if it did not
	Lease   time.Duration // until its node surely holds no lease; 0: it holds none
	Writes  uint8         // the percentage of writes that came through its node lately
	Reason  string        // why it does not serve with all data; empty if it does
}

// Lag returns about how many bytes of the head's log a member lacks, or of all data if it has none
// yet.
func (s *ChainState) Lag(m *MemberState) uint64 {
	i := slices.IndexFunc(s.Members, func(m MemberState) bool { return m.Role.Writes() })
	if i < 0 {
		return 0
	}
	head := &s.Members[i].Is
	if m.Is.Commit == 0 {
		return head.Bytes
	}
	return (head.Last - min(m.Is.Last, head.Last)) * head.EntrySize
}

// The states of chains.
const (
	ChainServing     = "serving"     // all replicas serve
	ChainRepairing   = "repairing"   // replicas come, leave, or get data that they lack
	ChainSwitching   = "switching"   // it changes to another protocol
	ChainShort       = "short"       // it has too few replicas, and no node can take another one
	ChainUnavailable = "unavailable" // no replica that surely has all data answers
	ChainLost        = "lost"        // no replica that surely had all data ever comes back
)

// ChainStates returns the states of the chains whose records are in a span. If there are too many
// ranges to look at once, next is the record at which the others begin.
func (p *Pass) ChainStates(of base.Span) (list []ChainState, next []byte) {
	scanned := 0
	for d := range p.Catalogue.Ranges.In(of) {
		if scanned == maxRangesPerPage || len(list) == maxChainsPerPage {
			return list, catalogue.RangeKey(d.Span)
		}
		if scanned++; d.Protocol == base.ProtocolChain {
			list = append(list, p.chainState(d))
		}
	}
	return list, nil
}

// maxChainsPerPage is how many chains ChainStates returns at once.
const maxChainsPerPage = 1 << 10

// ChainState returns the state of a range that is a chain.
func (p *Pass) ChainState(id base.RangeID) (s ChainState, err error) {
	d, err := chainRange(p.View, id)
	if err != nil {
		return s, err
	}
	return p.chainState(d), nil
}

// chainRange returns a range that is a chain.
func chainRange(v *View, id base.RangeID) (*base.RangeDescriptor, error) {
	d := v.Catalogue.Range(id)
	if d == nil {
		return nil, fault.New(fault.NotFound, "there is no range %d", id).WithRemedy("see almanac cluster ranges")
	}
	if d.Protocol != base.ProtocolChain {
		return nil, fault.New(fault.Invalid, "range %d is no chain: it replicates by %v",
			id, d.Protocol).OnRange(id).WithRemedy("see almanac cluster ranges")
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
			Is:      m.Is,
			Lease:   p.Leases.Left(m.ReplicaDescriptor, p.now),
			Writes:  c.share(i),
			Reason:  c.notServingReason(&m),
		})
	}
	if !p.Complete(p.now) {
		s.State, s.Waits = ChainRepairing,
			"the cluster has a new leader, which waits for the reports of all nodes; it goes on within seconds"
		return s
	}
	if to := p.reports.next(d); to != 0 {
		s.State, s.Waits = ChainSwitching, c.protocolSwitch(d.Protocol, to, 0).Reason
		return s
	}
	s.State, s.Waits = p.chainHealth(d.Range, c)
	return s
}

// chainHealth says how a chain is, and for what it waits.
func (p *Pass) chainHealth(id base.RangeID, c *Chain) (state, waits string) {
	if m := c.awaitedReplica(); m != nil {
		recover := ""
		if next := c.longestLog(); next != nil {
			recover = fmt.Sprintf(", or go on with what node %d has: almanac cluster chain recover %d --from %d",
				next.Node, id, next.Node)
		}
		if !slices.ContainsFunc(c.Members, func(m Member) bool {
			return m.Role == base.RoleServing && p.mayReturn(m.ReplicaDescriptor)
		}) {
			return ChainLost, m.Lost + ", and no other replica surely has all data; restore its keys from a copy" +
				recover
		}
		return ChainUnavailable, m.describe(p.now) +
			" has all data, and others may lack acknowledged writes; start it again" + recover
	}
	if next := c.Next(); next.Reason != "" {
		return ChainRepairing, next.Reason + "; the chain goes on by itself"
	}
	for i := range c.Members {
		switch m := &c.Members[i]; {
		case m.reporting() && m.waited() >= stallTimeout && m.Is.WaitsFor != m.Replica && c.member(m.Is.WaitsFor) != nil:
			return ChainRepairing, fmt.Sprintf(
				"node %d has waited %v for %s; the chain goes on by itself, without that node if need be",
				m.Node, m.waited().Round(time.Second/10), c.member(m.Is.WaitsFor).describe(p.now))
		case m.Role == base.RoleServing && m.effective(c.Epoch):
		case !m.Alive:
			return ChainRepairing, fmt.Sprintf(
				"%s; start it again, or another node takes its place %v after it fell silent",
				m.describe(p.now), p.DownAfter)
		default:
			return ChainRepairing, fmt.Sprintf("%s: %s; the chain goes on by itself", m.describe(p.now), c.notServingReason(m))
		}
	}
	if n := c.staying(); n < c.Wanted {
		waits = fmt.Sprintf("it has %d replicas of %d, and no node can take another one; start one with --join",
			n, c.Wanted)
		if len(c.Orphans) > 0 {
			waits += fmt.Sprintf(", or have node %d destroy what it kept: almanac cluster chain discard %d %d",
				c.Orphans[0].Node, id, c.Orphans[0].Node)
		}
		return ChainShort, waits
	}
	return ChainServing, ""
}

// longestLog returns the replica that reports most of the log; nil if none has data.
func (c *Chain) longestLog() (best *Member) {
	for i := range c.Members {
		if m := &c.Members[i]; m.reporting() && m.Is.Commit > 0 && (best == nil || m.Is.Last > best.Is.Last) {
			best = m
		}
	}
	return best
}

// describe names the node of a replica, with its role and since when it is silent.
func (m *Member) describe(now clock.Mono) string {
	if m.Alive || m.LastHeard == 0 {
		return fmt.Sprintf("node %d (%v)", m.Node, m.Role)
	}
	return fmt.Sprintf("node %d (%v, silent for %v)", m.Node, m.Role, now.Sub(m.LastHeard).Round(time.Second))
}

// mayReturn says whether a replica may come back with its data.
func (p *Pass) mayReturn(r base.ReplicaDescriptor) bool { return p.hosts[r.Node] != nil && !p.Lost(r) }

// notServingReason says why a replica does not serve with all data; empty if it does.
func (c *Chain) notServingReason(m *Member) string {
	switch {
	case m.Role == base.RoleOrphan:
		return cmp.Or(m.Lost, "its data was given up, and it keeps them until a user recovers or discards it")
	case m.Lost+m.Fails != "":
		return cmp.Or(m.Lost, m.Fails)
	case !m.Alive:
		return fmt.Sprintf("node %d does not answer", m.Node)
	case m.diskStalled() && m.Role != base.RoleServing:
		return "its disk saves nothing"
	case m.Leaves != "":
		return m.Leaves
	case m.Role == base.RoleSyncing && c.inBackoff(m):
		return "it was put out often lately, so it waits a minute before it joins"
	case m.Role == base.RoleSyncing:
		return fmt.Sprintf("it gets the data that it lacks, and has %d log entries of %d", m.Is.Commit, c.commit())
	case m.Role == base.RoleOut:
		return "it was put out, and is about to get the data that it lacks"
	case !m.effective(c.Epoch):
		return "it does not know everything yet that was committed before the chain last changed"
	case m.Role == base.RoleJoining:
		return "it has all data, and is about to serve"
	}
	return ""
}
