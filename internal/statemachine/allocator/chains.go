package allocator

import (
	"cmp"
	"fmt"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

// Replicating returns new ranges that replicate by a protocol. In a chain, all replicas serve at
// once.
func Replicating(p base.Protocol, ranges []base.RangeDescriptor) []base.RangeDescriptor {
	if p != base.ProtocolChain {
		return ranges
	}
	for i := range ranges {
		d := &ranges[i]
		d.Protocol, d.ConfigEpoch, d.Term = base.ProtocolChain, base.FirstEpoch, base.FirstEpoch
		for j := range d.Replicas {
			d.Replicas[j].Role = base.RoleServing
		}
	}
	return ranges
}

// ChainStep is the next step of a range that is a chain.
type ChainStep struct {
	Range  base.RangeID
	Chain  *Chain
	Target uint8 // how many replicas a user wants, from this step on
	More   bool  // what the user wants needs another step
	// Then is what placement does once the new replica has all data, and is written with the
	// record; nil: nothing.
	Then *catalogue.Move
	Decision
}

// Chains returns the next steps of chains, and what the others wait for.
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

// Unavailable returns how many chains wait for a node that surely has all their data.
func Unavailable(steps []ChainStep) (n int) {
	for i := range steps {
		if steps[i].Chain.awaitedReplica() != nil {
			n++
		}
	}
	return n
}

// chain returns what placement knows of a chain.
func (p *Pass) chain(s visitedRange) *Chain {
	d := s.RangeDescriptor
	c := &Chain{Members: make([]Member, 0, len(d.Replicas)), Epoch: d.ConfigEpoch, Term: d.Term, Unused: d.NextReplica,
		Wanted: p.wanted(d), Move: p.moves[d.Range], Spare: func() (base.NodeID, base.InstanceID, bool) {
			h, moves := p.movesTo(d)
			if !moves {
				h = p.spare(d)
			}
			if h == nil {
				return 0, 0, false
			}
			p.arrive(h)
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
	if i := len(c.Members) - 1; c.staying() > c.Wanted && c.Members[i].Lost == "" {
		c.Members[i].Leaves = fmt.Sprintf("it needs %d replicas only", c.Wanted)
	}
	p.Pasts.Of(s.Range).Recall(c, p.now)
	if from := p.hosts[s.leader.node]; from != nil && p.reports.next(d) == 0 && p.now.Sub(p.Since) >= transferDelay {
		p.placeEnds(c, s, from)
	}
	return c
}

// placeEnds says where the ends of a chain should be. The head belongs where a user wants it, else
// where most writes come from, else on a node that leads few ranges. A head that followed the
// writes stays with them: clients that look for the head would make every head seem to be in the
// right place. The tail, which others ask, belongs on the node that leads the fewest ranges.
func (p *Pass) placeEnds(c *Chain, s visitedRange, from *host) {
	past := p.Pasts.Of(s.Range)
	if c.head().Is.Writes != (base.Shares{}) && c.dominantWriter() != past.followedWriter {
		past.followedWriter = 0
	}
	if h := p.hosts[c.dominantWriter()]; h != nil && h != from {
		past.followedWriter = h.id
	}
	follows := p.hosts[past.followedWriter]
	if follows != nil &&
		(!follows.mayLead || p.wantedLeader(s.Range) != 0 || !follows.at.In(p.domains(s.RangeDescriptor).LeadersIn)) {
		follows = nil
	}
	if _, to := p.successor(s.RangeDescriptor, s.leader.Replica, from); follows != nil {
		c.Head = follows.id
	} else if to != nil {
		c.Head = to.id
	}
	if to := p.hosts[c.Head]; to != nil && to != from && !c.Still {
		p.countTransfer(s.Range, from, to)
	}
	for _, m := range c.Members {
		if h := p.hosts[m.Node]; h != nil && h.id != cmp.Or(c.Head, from.id) &&
			(p.hosts[c.Tail] == nil || h.leaders <= p.hosts[c.Tail].leaders) {
			c.Tail = h.id
		}
	}
}

// dominantWritePercent is the percentage of a chain's writes that draws its head to a node.
const dominantWritePercent = 60

// dominantWriter returns the node through which most writes come, if its replica can be the head; else 0.
func (c *Chain) dominantWriter() base.NodeID {
	for i, m := range c.Members {
		if m.Role == base.RoleServing && c.share(i) > dominantWritePercent {
			return m.Node
		}
	}
	return 0
}

// share returns the percentage of writes that came through the node of a member lately.
func (c *Chain) share(i int) uint8 {
	if head := c.head(); i < base.MaxChain && head.effective(c.Epoch) {
		return head.Is.Writes[i]
	}
	return 0
}

// member returns what placement knows of a replica that belongs to a chain.
func (p *Pass) member(d *base.RangeDescriptor, r base.ReplicaDescriptor) Member {
	m := reported(p.View, d, r, p.now)
	if n := p.Nodes[r.Node]; n != nil {
		m.Scarce = n.Capacity.Scarce()
		if m.Stops = n.Stopping; m.Stops {
			m.Fails = fmt.Sprintf("node %d stops", r.Node)
		}
	}
	if r.Role != base.RoleSyncing && d.ConfigEpoch > base.FirstEpoch &&
		p.Pasts.Of(d.Range).missingTooLong(r.Replica, m.Alive && !p.Nodes[r.Node].holds[d.Range], p.now) {
		m.Fails = noReplica(r.Node)
		m.Leaves = m.Fails
	}
	if reason := p.leaveReason(d, r); reason != "" && (!p.mayReturn(r) || p.gone(r.Node, p.now)) {
		m.Lost = reason
	} else if reason != "" {
		m.Leaves = reason
	} else if move := p.moves[d.Range]; move.From == r.Node {
		m.Leaves = moveReason(move)
	} else if m.diskStalled() && m.waited() > p.DownAfter {
		m.Leaves = fmt.Sprintf("the disk of node %d has saved nothing for %v", r.Node, m.waited().Round(time.Second))
	}
	return m
}

// failLowDisk has replicas leave the write path whose nodes have no space to spare, as long as two
// others serve.
func (c *Chain) failLowDisk() {
	for i := range c.Members {
		others := 0
		for j := range c.Members {
			if o := &c.Members[j]; j != i && o.Role == base.RoleServing && o.reporting() && o.Fails == "" {
				others++
			}
		}
		if m := &c.Members[i]; m.Scarce && m.Fails == "" && others > 1 {
			m.Fails = noSpace(m.Node)
		}
	}
}

func noSpace(on base.NodeID) string {
	return fmt.Sprintf("node %d has no space to spare on its disk", on)
}

// orphan returns what placement knows of a replica whose data was given up. It waits for its node
// for ever.
func (p *Pass) orphan(d *base.RangeDescriptor, r base.ReplicaDescriptor) Member {
	m := reported(p.View, d, r, p.now)
	if !p.mayReturn(r) {
		m.Lost = p.leaveReason(d, r)
	} else if m.Alive && !p.Nodes[r.Node].holds[d.Range] {
		m.Lost = noReplica(r.Node)
	}
	return m
}

// reported returns what a node reports of its replica of a chain.
func reported(v *View, d *base.RangeDescriptor, r base.ReplicaDescriptor, now clock.Mono) Member {
	m := Member{
		ReplicaDescriptor: r,
		Is:                v.replica(r.Node, d.Range),
		Alive:             v.Alive(r.Node, now),
		Lapsed:            v.Leases.Over(r, now),
	}
	if n := v.Nodes[r.Node]; n != nil {
		m.LastHeard = n.LastHeard
	}
	return m
}

func noReplica(on base.NodeID) string {
	return fmt.Sprintf("node %d has no replica of it any more", on)
}

// staying returns the number of replicas for which no others should come.
func (c *Chain) staying() (n int) {
	for i := range c.Members {
		if c.Members[i].Lost+c.Members[i].Leaves == "" {
			n++
		}
	}
	return n
}

// healthy says whether all replicas serve as the record says.
func (c *Chain) healthy() bool {
	for i := range c.Members {
		if m := &c.Members[i]; m.Role != base.RoleServing || !m.effective(c.Epoch) {
			return false
		}
	}
	return true
}
