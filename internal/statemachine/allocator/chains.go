package allocator

import (
	"cmp"
	"fmt"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

// Replicating sets the replication protocol of newly created ranges to p. It modifies the
// descriptors in place and returns the same slice. All replicas of a new chain start with the role
// `serving`.
func Replicating(p base.Protocol, ranges []base.RangeDescriptor) []base.RangeDescriptor {
	if p != base.ProtocolChain {
		return ranges
	}
	for i := range ranges {
		d := &ranges[i]
		d.Protocol = base.ProtocolChain
		d.ConfigEpoch = base.FirstEpoch
		d.Term = base.FirstEpoch
		for j := range d.Replicas {
			d.Replicas[j].Role = base.RoleServing
		}
	}
	return ranges
}

// ChainStep is a Decision together with the range and chain that it applies to.
type ChainStep struct {
	Range  base.RangeID
	Chain  *Chain
	Target uint8 // the replica count that a user requested for this chain; 0 means the policy's count
	More   bool  // another step must follow this one to complete the user's request
	// Then is an optional replica move that should follow this step. It starts once the replica
	// that this step adds has caught up. The move and the chain's new configuration are saved in
	// the same catalogue write.
	Then *catalogue.Move
	Decision
}

// ReplacedHead returns the node of the chain's head if the step may end that head's term although
// the chain works. Otherwise it returns 0. Any fence counts, because the chain commits nothing
// between the fence and the next record.
func (s *ChainStep) ReplacedHead() base.NodeID {
	keepsTerm := s.Record != nil && s.Record.Term == s.Chain.Term
	if keepsTerm || s.Protocol != 0 {
		return 0
	}
	var head base.NodeID
	for _, m := range s.Chain.Members {
		if !m.Role.Writes() {
			continue
		}
		broken := m.Fails != "" && !m.Stops // A replica works until its node has shut down.
		if !m.Alive || m.Fenced || broken {
			return 0
		}
		if head == 0 {
			head = m.Node
		}
	}
	return head
}

// Chains plans the next step for the chain-replicated ranges in this pass. It returns one step for
// each chain that needs a change or is waiting for a node.
func (p *Pass) Chains() (steps []ChainStep) {
	if !p.Complete(p.now) {
		return nil
	}
	for _, s := range p.chains {
		c := p.chain(s)
		d := c.Next()
		p.dirty[s.Range] = d.Reason != "" || !c.healthy()
		if !p.dirty[s.Range] {
			delete(p.dirty, s.Range)
		}
		if d.Reason != "" {
			steps = append(steps, ChainStep{Range: s.Range, Chain: c, Target: s.Target, Decision: d})
		}
	}
	return steps
}

// Unavailable returns the number of chains in steps that have no reachable serving replica.
func Unavailable(steps []ChainStep) (n int) {
	for i := range steps {
		if steps[i].Chain.awaitedReplica() != nil {
			n++
		}
	}
	return n
}

// chain builds the Chain that describes a range's current state. It combines the range's catalogue
// record, the nodes' reports and the history of earlier decisions about the chain.
func (p *Pass) chain(s visitedRange) *Chain {
	d := s.RangeDescriptor
	c := &Chain{Members: make([]Member, 0, len(d.Replicas)), Epoch: d.ConfigEpoch, Term: d.Term,
		NextReplica: d.NextReplica,
		Wanted:      p.wanted(d), Move: p.moves[d.Range], Spare: func() (base.NodeID, base.InstanceID, bool) {
			h, moves := p.movesTo(d)
			if !moves {
				h = p.chainSpare(d)
			}
			if h == nil {
				return 0, 0, false
			}
			p.arrive(h, d)
			return h.id, h.instance, true
		}}
	for _, r := range d.Replicas {
		if r.Role == base.RoleOrphan {
			c.Orphans = append(c.Orphans, p.orphan(d, r))
		} else {
			c.Members = append(c.Members, p.member(d, r))
		}
	}
	c.failLowDisk()
	c.failSlowDisks()
	if i := len(c.Members) - 1; c.staying() > c.Wanted && c.Members[i].Lost == "" {
		c.Members[i].Leaves = fmt.Sprintf("it needs only %d replicas", c.Wanted)
	}
	p.Pasts.Of(s.Range).Recall(c, p.now)
	if from := p.hosts[s.leader.node]; from != nil && p.reports.next(d) == 0 && p.now.Sub(p.Since) >= transferDelay {
		p.placeEnds(c, s, from)
	}
	return c
}

// chainSpare picks the node for a new member of a chain, or returns nil. Balancing never moves that
// member, so a chain does not settle for a worse node while the best one is busy. It waits for the
// next pass if this one has given that node enough chains, but never for Raft's learners, which can
// keep a new node busy for hours.
func (p *Pass) chainSpare(d *base.RangeDescriptor) *host {
	if p.chainsWait {
		return nil
	}
	h := p.spare(d, p.usable)
	if h == nil {
		return nil
	}
	if h.newChains >= p.Arrivals {
		p.chainsWait = true // The remaining chains would mostly search for the same result.
		return nil
	}
	h.newChains++
	return h
}

// placeEnds chooses the preferred head and tail of a chain. For the head, it tries these rules in
// order:
//   - Use the node that a user requested.
//   - Use the node to which clients send most writes.
//   - Use a node that leads few ranges.
//
// The second rule keeps a head in place only if that rule moved the head there. Some clients always
// write directly to the head. With such clients, the current head would always satisfy the rule and
// could never move.
//
// The tail goes to the node that leads the fewest ranges, because the tail must answer the other
// replicas' version queries.
func (p *Pass) placeEnds(c *Chain, s visitedRange, from *host) {
	past := p.Pasts.Of(s.Range)
	if c.head().Report.Writes != (base.Shares{}) && c.dominantWriter() != past.followedWriter {
		past.followedWriter = 0
	}
	if h := p.hosts[c.dominantWriter()]; h != nil && h != from {
		past.followedWriter = h.id
	}
	if _, member := s.ReplicaOn(past.followedWriter); !member {
		past.followedWriter = 0
	}
	follows := p.hosts[past.followedWriter]
	if follows != nil {
		eligible := follows.mayLead && p.wantedLeader(s.Range) == 0 && follows.at.In(s.domains.LeadersIn)
		if !eligible {
			follows = nil
		}
	}
	if _, to := p.successor(s, from); follows != nil {
		c.Head = follows.id
	} else if to != nil {
		c.Head = to.id
	}
	if to := p.hosts[c.Head]; to != nil && to != from && !c.RecentlyReordered {
		p.countTransfer(s.Range, from, to)
	}
	head := cmp.Or(c.Head, from.id)
	for _, m := range c.Members {
		h := p.hosts[m.Node]
		if h == nil || h.id == head {
			continue
		}
		if tail := p.hosts[c.Tail]; tail == nil || h.leaders <= tail.leaders {
			c.Tail = h.id
		}
	}
}

// dominantWritePercent is a threshold for moving a chain's head. If clients send more than this
// percentage of the chain's writes to one node, the head moves to that node.
const dominantWritePercent = 60

// dominantWriter returns the node through which clients send most of the chain's writes. That
// node's percentage must exceed dominantWritePercent, and its replica must be serving. If no node
// qualifies, the result is 0.
func (c *Chain) dominantWriter() base.NodeID {
	for i, m := range c.Members {
		if m.Role == base.RoleServing && c.share(i) > dominantWritePercent {
			return m.Node
		}
	}
	return 0
}

// share returns the percentage of the chain's recent client writes that arrived through the node of
// c.Members[i].
func (c *Chain) share(i int) uint8 {
	if head := c.head(); i < base.MaxChain && head.effective(c.Epoch) {
		return head.Report.Writes[i]
	}
	return 0
}

// member builds the Member for a chain replica, and determines whether it is lost, is failing or
// should be replaced.
func (p *Pass) member(d *base.RangeDescriptor, r base.ReplicaDescriptor) Member {
	m := reported(p.View, d, r, p.now)
	if n := p.Nodes[r.Node]; n != nil {
		m.LowDisk = n.Capacity.LowDisk()
		m.Disk = n.Disk
		m.Stops = n.Stopping
		if m.Stops {
			m.Fails = fmt.Sprintf("node %d is shutting down", r.Node)
		}
	}
	// A node creates a syncing replica, or one of a new chain, only when it receives the record.
	shouldExist := r.Role != base.RoleSyncing && d.ConfigEpoch > base.FirstEpoch
	if p.damaged(r.Node, d.Range) {
		// The replica does not run, and will restart as inactive.
		m.Fails = fmt.Sprintf("the replica on node %d is damaged", r.Node)
		m.Fenced = true
	} else if shouldExist && p.Pasts.Of(d.Range).missingTooLong(r.Replica, p.missingOnNode(d, &m), p.now) {
		m.Fails = noReplica(r.Node)
		m.Leaves = m.Fails
	}
	if reason := p.leaveReason(d, r); reason != "" && (!p.mayReturn(r) || p.gone(r.Node, p.now)) {
		m.Lost = reason
	} else if reason != "" {
		m.Leaves = reason
	} else if move := p.moves[d.Range]; move.From == r.Node {
		m.Leaves = p.moveReason(move)
	} else if m.diskStalled() && m.waited() > p.DownAfter {
		m.Leaves = fmt.Sprintf("the disk of node %d has been stalled for %v", r.Node, m.waited().Round(time.Second))
	}
	return m
}

// missingOnNode reports whether m's node is alive, but reports no replica of range d.
func (p *Pass) missingOnNode(d *base.RangeDescriptor, m *Member) bool {
	return m.Alive && !p.Nodes[m.Node].holds[d.Range]
}

// failLowDisk marks a replica for eviction if its node is low on disk space. It does so only if at
// least two other healthy replicas are serving.
func (c *Chain) failLowDisk() {
	for i := range c.Members {
		others := 0
		for j := range c.Members {
			if j != i && c.Members[j].healthy() {
				others++
			}
		}
		if m := &c.Members[i]; m.LowDisk && m.Fails == "" && others > 1 {
			m.Fails = noSpace(m.Node)
		}
	}
}

func noSpace(on base.NodeID) string {
	return fmt.Sprintf("node %d is low on disk space", on)
}

// orphan builds the Member for an orphan, which is a replica that a forced recovery left out of the
// chain. Unlike a normal member, an orphan is not considered lost just because its node has been
// unreachable for a long time.
func (p *Pass) orphan(d *base.RangeDescriptor, r base.ReplicaDescriptor) Member {
	m := reported(p.View, d, r, p.now)
	if !p.mayReturn(r) {
		m.Lost = p.leaveReason(d, r)
	} else if p.missingOnNode(d, &m) {
		m.Lost = noReplica(r.Node)
	}
	return m
}

// reported returns a Member for a chain replica. It fills in only what the replica and its node
// have reported, and leaves out the allocator's assessment.
func reported(v *View, d *base.RangeDescriptor, r base.ReplicaDescriptor, now clock.Mono) Member {
	m := Member{
		ReplicaDescriptor: r,
		Report:            v.replica(r.Node, d.Range),
		Alive:             v.Alive(r.Node, now),
		Lapsed:            v.Leases.Over(r, now),
	}
	if n := v.Nodes[r.Node]; n != nil {
		m.LastHeard = n.LastHeard
	}
	return m
}

func noReplica(on base.NodeID) string {
	return fmt.Sprintf("node %d no longer has its replica", on)
}

// staying returns the number of members that are neither lost nor due to be replaced.
func (c *Chain) staying() (n int) {
	for i := range c.Members {
		if c.Members[i].Lost+c.Members[i].Leaves == "" {
			n++
		}
	}
	return n
}

// healthy reports whether every member is serving and has applied the current configuration.
func (c *Chain) healthy() bool {
	for i := range c.Members {
		if m := &c.Members[i]; m.Role != base.RoleServing || !m.effective(c.Epoch) {
			return false
		}
	}
	return true
}
