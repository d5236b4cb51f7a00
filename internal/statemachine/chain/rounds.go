package chain

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// A replica with an outdated configuration cannot detect that the chain has continued without it.
// Before the head or tail serves a linearizable read, it must therefore confirm that it still has
// its role. It can rely on its node's lease, or run a confirmation round. In a round, the replica
// sends its current time through every member of the write path, and waits for that value to come
// back. This is like the heartbeat round of Raft's read index.
//
// Rounds are safe for two reasons. A member responds only to rounds of its own configuration epoch.
// Also, the placement service never evicts a replica that could still serve reads.

// Confirm reports whether this replica was certainly the head at some instant at or after the time
// `since`. It accepts two kinds of evidence: the node's lease, or a completed confirmation round
// that started no earlier than `since`. If byRound is set, it accepts only a round.
//
// If the head has no such evidence yet, Confirm starts a round and returns false. Call it again
// after the next Step.
func (m *Machine) Confirm(now, since clock.Mono, byRound bool) bool {
	m.now = now
	return m.place.isHead() && (!byRound && m.leased() || m.confirmed(since))
}

// Reads returns how this replica should serve a read of the newest versions. The argument `since`
// is the time at which the read arrived.
//
// The tail knows exactly which entries are committed, so it can read any key. Other serving
// replicas do not know that, but they have every entry that might be committed. They can therefore
// read a key locally if none of their unapplied entries touches it.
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
		// the tail may not yet know all commits from earlier configurations
		return replication.Reads{Way: replication.ReadLater}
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

// leaseAfter returns the time that determines whether a node lease applies to this replica. A lease
// applies only if the node sent the heartbeat that obtained it after this time. The result is 0 if
// no lease can apply yet.
func (p *place) leaseAfter() clock.Mono {
	return p.publishedAt
}

// confirmed reports whether this replica has completed a confirmation round that started at or
// after the time `since`. If no such round has even started, confirmed requests one. The new round
// starts immediately, or after the round in flight has returned.
func (m *Machine) confirmed(since clock.Mono) bool {
	p := &m.place
	own, echo := p.ownRound()
	switch {
	case !p.saved:
		return false
	case own == nil || echo >= since && echo > 0:
		return true // a confirmation round has completed, or this replica is the whole write path
	case *own < since:
		p.roundWanted = true
		m.beginRound()
	}
	return false
}

// ownRound returns the latest confirmation round that this replica has started (own), and the
// latest of its rounds that has come back from the other end of the chain (echo). A round is
// identified by its start time. Only the head and the tail start rounds. The result own is nil if
// the replica is in the middle of the chain, or is alone in the write path.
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

// echoRounds answers confirmation rounds: the head sends the tail's latest round back to the tail,
// and the tail does the same for the head. Call it after receiving a newer round or a newer answer
// (echo).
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
