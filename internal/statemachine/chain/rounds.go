package chain

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// A replica in an old epoch cannot detect that the chain has continued without it. Before the head
// or tail serves a linearizable read, it must therefore confirm its role, either by its node's
// lease or by a round. A round is a timestamp that passes through every member of the write path
// and returns, like the heartbeat round of Raft's read index.
//
// Rounds are safe for two reasons. Members respond only within their own epoch, and the placement
// service never evicts a replica that could still serve reads.

// Confirm reports whether this replica was certainly the head at some instant at or after the time
// since. The evidence is either the node's lease or a completed confirmation round that started no
// earlier than that time. If byRound is set, only a round counts.
//
// If the head has no such evidence yet, Confirm starts a round and returns false. Call it again
// after the next Step.
func (m *Machine) Confirm(now, since clock.Mono, byRound bool) bool {
	m.now = now
	return m.place.isHead() && (!byRound && m.leased() || m.confirmed(since))
}

// Reads returns how this replica should serve a read of the newest versions. The argument since is
// the time at which the read arrived.
//
// The tail knows exactly which entries are committed. Every other serving replica has all entries
// that might be committed, so it can read the keys that no unapplied entry touches.
func (m *Machine) Reads(now, since clock.Mono) replication.Reads {
	m.now = now
	p := &m.place
	switch {
	case p.tail != p.self || !p.active:
		if p.config.Epoch != m.epoch || p.tail == p.self {
			return replication.Reads{} // this replica does not know the current configuration
		}
		if p.active && p.role == base.RoleServing && m.leased() {
			return replication.Reads{Way: replication.ReadClean, Replica: p.tail}
		}
		return replication.Reads{Way: replication.ReadElsewhere, Replica: p.tail}
	case !m.effective():
		return replication.Reads{Way: replication.ReadLater} // the tail may not know all commits of earlier epochs yet
	case m.leased() || m.confirmed(since):
		return replication.Reads{Way: replication.ReadHere, Index: m.commit}
	}
	return replication.Reads{Way: replication.ReadLater}
}

// leased reports whether the node's lease covers this replica in its current epoch.
func (m *Machine) leased() bool {
	sent, until := m.opts.Lease()
	after := m.place.leaseAfter()
	return after != 0 && sent > after && m.now < until
}

// leaseAfter returns the time from which new node leases cover this replica. A lease covers the
// replica only if the heartbeat that obtained it was sent after this time. The result is 0 if no
// lease can cover the replica yet.
func (p *place) leaseAfter() clock.Mono {
	return p.publishedAt
}

// confirmed reports whether this replica has completed a confirmation round that started at or
// after the time since. If not, it starts a new round when needed, either now or after the round in
// flight has returned.
func (m *Machine) confirmed(since clock.Mono) bool {
	p := &m.place
	own, echo := p.ownRound()
	switch {
	case !p.saved:
		return false
	case own == nil || echo >= since && echo > 0:
		return true // a round has returned, or this replica is alone in the write path and needs none
	case *own < since:
		p.roundWanted = true
		m.beginRound()
	}
	return false
}

// ownRound returns the latest confirmation round that this replica started as head or tail, and the
// latest echo that it received. The result own is nil if the replica starts no rounds, because it
// is in the middle of the chain or alone in the write path.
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

// beginRound starts a confirmation round if one has been requested. It does nothing while the
// previous round is in flight and has not timed out.
func (m *Machine) beginRound() {
	p := &m.place
	own, echo := p.ownRound()
	if !p.roundWanted || own == nil || *own > echo && m.now.Sub(*own) < probeTicks*m.opts.Tick {
		return
	}
	p.roundWanted, *own, m.pending = false, m.now, true
}

// echoRounds makes the head or tail echo the round started by the other end. Call it after
// receiving a newer round or echo.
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
