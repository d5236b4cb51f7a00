package allocator

import (
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
)

// Transfer asks the leader of a range to transfer leadership to another replica.
type Transfer struct {
	Range base.RangeID
	To    base.ReplicaID
}

// Moved records the target and the time of the most recent request to transfer a range's
// leadership.
type Moved struct {
	To base.ReplicaID
	At clock.Mono
}

const (
	// transferDelay is how long a new leader of the placement service waits before it starts moving
	// range leaders. It collects reports from the nodes during that time. Transfers that a user
	// requested are not delayed.
	transferDelay = 5 * time.Second
	// transferInterval is the minimum time between two leadership transfer requests for a range. It
	// does not apply when a user requests a different target.
	transferInterval = 10 * time.Second
	// maxTransfers is the number of incomplete transfers at which the balancing of leaders waits.
	// Each one wakes a range, and thousands at once time out and leave a new imbalance.
	maxTransfers = 64
)

// Leaders returns the leadership transfers to make, keyed by the current leader's node. The
// leadership of a range moves:
//   - off a node that is being drained or is low on disk space (even for the system range);
//   - to the node that a user requested;
//   - to the locality that the range's policy prefers;
//   - from a node that leads many ranges to a node that leads fewer (see gap.exceeds);
//   - from an overloaded node, in exchange for a quiet range.
//
// The node that runs the timestamp oracle is slightly favoured, because a leader on that node gets
// write timestamps without a network round trip.
func (p *Pass) Leaders() map[base.NodeID][]Transfer {
	transfers := make(map[base.NodeID][]Transfer)
	p.swapLeaders(transfers)
	early := p.now.Sub(p.Since) < transferDelay
	for d := range each(p.busy, p.steady) {
		from := p.hosts[d.leader.node]
		last, moved := p.Moved[d.Range]
		waits := moved || early
		if wanted := p.wantedLeader(d.Range); wanted != 0 {
			waits = moved && d.NodeOf(last.To) == wanted
		}
		if _, swaps := p.swaps[d.Range]; from == nil || waits || swaps {
			continue
		}
		if r, to := p.successor(d, from); to != nil {
			p.countTransfer(d.Range, from, to)
			transfers[from.id] = append(transfers[from.id], Transfer{Range: d.Range, To: r.Replica})
		}
	}
	if !early {
		p.planHandoff()
	}
	return transfers
}

// successor chooses the replica that should become the range's next leader. It returns that replica
// and its node, or a nil node if leadership should not move. The argument `from` is the current
// leader's node.
func (p *Pass) successor(d visitedRange, from *host) (next base.ReplicaDescriptor, to *host) {
	wanted := p.wantedLeader(d.Range)
	ordered := wanted != 0
	prefers := d.domains.LeadersIn
	home := from.at.In(prefers)
	balances := p.balances() && p.transfers < maxTransfers && d.Range != base.SystemRange
	ownSlack := p.ownSlack(d.siblings, 1)
	var widest gap
	for _, r := range d.Replicas {
		h := p.hosts[r.Node]
		if h == nil || h == from {
			continue
		}
		otherRequested := ordered && r.Node != wanted
		if !h.mayLead || !r.Role.Settled() || otherRequested {
			continue
		}
		if h.distrusted && !ordered && from.mayLead {
			continue
		}
		tolerated := gap{own: ownSlack, total: p.slackLeaders}
		if h == p.oracle {
			tolerated.total--
		}
		g := leaderGap(d, from, h)
		// Balance decides only if both nodes are inside the preferred locality, or both outside.
		comes := h.at.In(prefers)
		improves := comes
		if comes == home {
			improves = balances && g.exceeds(tolerated)
		}
		if !ordered && from.mayLead && !improves {
			continue
		}
		best := to == nil || comes
		if to != nil && comes == to.at.In(prefers) {
			best = g.widerThan(widest)
		}
		if best && p.caughtUp(d.leader.Replica, r) {
			next = r
			to = h
			widest = g
		}
	}
	return next, to
}

// wantedLeader returns the node that a user has requested as the leader of a range, or 0 if there
// is none.
func (p *Pass) wantedLeader(id base.RangeID) base.NodeID {
	if m := p.moves[id]; m.From == 0 && m.Position == 0 {
		return m.To
	}
	return 0
}

// caughtUp reports whether a replica is in its leader's term and lags by at most 1000 entries.
func caughtUp(r, leader Replica) bool { return r.Term == leader.Term && r.Last+1000 >= leader.Last }
