package allocator

import (
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
)

// Transfer asks the orderer of a range to make another replica the orderer.
type Transfer struct {
	Range base.RangeID
	To    base.ReplicaID
}

// Moved says when an orderer was last asked to hand over, and to which replica.
type Moved struct {
	To base.ReplicaID
	At clock.Mono
}

const (
	// transferDelay is how long placement listens before it moves leaders, unless a user wants
	// that.
	transferDelay = 5 * time.Second
	// transferInterval is the time after which an orderer is asked again, or for another leader that
	// no user wants.
	transferInterval = 10 * time.Second
)

// Leaders returns the transfers that nodes should make, by node. Leadership leaves a node that is
// drained, or whose disk has no space to spare, the system range's too. Else it goes where a user
// wants it, or where the range's policy prefers it, or from a node that leads many ranges to one
// that leads fewer. The oracle's node gets the first: a put there need not travel for its
// timestamp.
func (p *Pass) Leaders() map[base.NodeID][]Transfer {
	transfers := make(map[base.NodeID][]Transfer)
	early := p.now.Sub(p.Since) < transferDelay
	for _, d := range slices.Concat(p.busy, p.steady) {
		from := p.hosts[d.leader.node]
		last, moved := p.Moved[d.Range]
		waits := moved || early
		if wanted := p.wantedLeader(d.Range); wanted != 0 {
			waits = moved && d.NodeOf(last.To) == wanted
		}
		if from == nil || waits {
			continue
		}
		if r, to := p.successor(d.RangeDescriptor, d.leader.Replica, from); to != nil {
			p.countTransfer(d.Range, from, to)
			transfers[from.id] = append(transfers[from.id], Transfer{Range: d.Range, To: r.Replica})
		}
	}
	return transfers
}

// successor returns the replica that should lead a range instead of the one on from, and its node;
// nil if none should.
func (p *Pass) successor(d *base.RangeDescriptor, leader Replica, from *host) (next base.ReplicaDescriptor, to *host) {
	wanted := p.wantedLeader(d.Range)
	ordered := wanted != 0
	prefers := p.domains(d).LeadersIn
	home := from.at.In(prefers)
	for _, r := range d.Replicas {
		h := p.hosts[r.Node]
		if h == nil || h == from || !h.mayLead || !r.Role.Settled() || ordered && r.Node != wanted {
			continue
		}
		slack := p.slackLeaders
		if h == p.oracle {
			slack--
		}
		fewer := !p.Still && d.Range != base.SystemRange && from.leaders-h.leaders > slack
		comes := h.at.In(prefers)
		if !ordered && from.mayLead && (home && !comes || home == comes && !fewer) {
			continue
		}
		best := to == nil || comes && !to.at.In(prefers) || comes == to.at.In(prefers) && h.leaders < to.leaders
		if best && p.caughtUp(leader, r) {
			next, to = r, h
		}
	}
	return next, to
}

// wantedLeader returns the node that should lead a range because a user wants it; 0 if there is
// none.
func (p *Pass) wantedLeader(id base.RangeID) base.NodeID {
	if m := p.moves[id]; m.From == 0 && m.Position == 0 {
		return m.To
	}
	return 0
}

// caughtUp says whether a replica is close behind its leader.
func caughtUp(r, leader Replica) bool { return r.Term == leader.Term && r.Last+1000 >= leader.Last }
