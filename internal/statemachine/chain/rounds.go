package chain

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/plant"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// A replica of an old epoch does not know that others went on without it. Before head or tail speak
// for the chain they make sure of that: by their node's lease, or by a round, a time that passes
// every member of the write path and comes back. Members answer for their own epoch only, and
// placement leaves out nobody who could still answer.

// Confirm says whether this replica surely was the head at some instant at or after since: by its
// node's lease, unless byRound leaves that out, or by a round that began then or later. If neither
// holds a round is under way: ask again after the next Step.
func (m *Machine) Confirm(now, since clock.Mono, byRound bool) bool {
	m.now = now
	return m.place.isHead() && (!byRound && m.leased() || m.confirmed(since) || plant.On(plant.ChainHeadWithoutLease))
}

// Reads says how this replica serves a read of the newest versions that came at since. The tail
// knows all that is committed. The others know of each entry that might be.
func (m *Machine) Reads(now, since clock.Mono) replication.Reads {
	m.now = now
	p := &m.place
	switch {
	case p.tail != p.self || !p.active:
		if p.config.Epoch != m.epoch || p.tail == p.self {
			return replication.Reads{} // the record is not known here
		}
		if p.active && p.role == base.RoleServing && m.leased() {
			return replication.Reads{Way: replication.ReadClean, Replica: p.tail}
		}
		return replication.Reads{Way: replication.ReadElsewhere, Replica: p.tail}
	case !m.effective() && !plant.On(plant.ChainTailAnswersEarly):
		return replication.Reads{Way: replication.ReadLater} // it may not know yet what was committed before its epoch
	case m.leased() || m.confirmed(since) || plant.On(plant.ChainTailWithoutLease):
		return replication.Reads{Way: replication.ReadHere, Index: m.commit}
	}
	return replication.Reads{Way: replication.ReadLater}
}

// leased says whether the node's lease covers this replica in its epoch.
func (m *Machine) leased() bool {
	sent, until := m.opts.Lease()
	after := m.place.leaseAfter()
	return after != 0 && sent > after && m.now < until
}

// leaseAfter returns when a report must have been sent, at the earliest, so that the lease that
// answers it counts here; 0: none counts.
func (p *place) leaseAfter() clock.Mono {
	if p.publishedAt != 0 && plant.On(plant.ChainLeaseOfOldReport) {
		return 1
	}
	return p.publishedAt
}

// confirmed says whether a round of this end came back that began at or after since. If not, one is
// under way, or follows the one that is.
func (m *Machine) confirmed(since clock.Mono) bool {
	p := &m.place
	own, echo := p.ownRound()
	switch {
	case !p.saved:
		return false
	case own == nil || echo >= since && echo > 0:
		return true // a sole member is its own witness
	case *own < since:
		p.roundWanted = true
		m.beginRound()
	}
	return false
}

// ownRound returns the latest round of this replica, as head or tail, and its latest echo; nil if
// nobody else is in the write path.
func (p *place) ownRound() (own *clock.Mono, echo clock.Mono) {
	switch {
	case p.head == p.tail:
		return nil, 0
	case p.isHead():
		return &p.down.round, p.up.echo
	case p.isTail():
		return &p.up.round, p.down.echo
	}
	return nil, 0
}

// beginRound begins another round if one is wanted and none is under way, or the one that is must
// have got lost.
func (m *Machine) beginRound() {
	p := &m.place
	own, echo := p.ownRound()
	if !p.roundWanted || own == nil || *own > echo && m.now.Sub(*own) < probeTicks*m.opts.Tick {
		return
	}
	p.roundWanted, *own, m.pending = false, m.now, true
}

// echoRounds sends the round of the other end back. Call it after rounds came.
func (m *Machine) echoRounds() {
	p := &m.place
	if p.isHead() {
		p.down.echo = p.up.round
	}
	if p.isTail() {
		p.up.echo = p.down.round
	}
	m.pending = true
	m.beginRound()
}
