package chain

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// A chain can be reconfigured without one of its replicas noticing. Before the head or tail serves
// a linearizable read, it must therefore confirm that it still has its role. It can rely on its
// node's lease, or run a confirmation round. In a round, the replica sends its current time along
// the chain, and waits for that value to come back. This is like the heartbeat round of Raft's read
// index.
//
// Rounds are safe for two reasons. First, a replica answers only rounds from its own configuration
// epoch. Second, the placement service never evicts a replica that could still serve reads.

// Confirm reports whether this replica can prove that it was the head of the chain at the time
// `since` or later. There are two kinds of proof:
//   - The replica has completed a confirmation round that started no earlier than `since`.
//   - The node holds a valid lease. This proof is not accepted if byRound is set.
//
// If the head has no proof yet, Confirm starts a round and returns false. Call Confirm again after
// the next Step.
func (m *Machine) Confirm(now, since clock.Mono, byRound bool) bool {
	m.now = now
	return m.place.isHead() && (!byRound && m.leased() || m.confirmed(since))
}

// Reads tells the caller how to serve a read of the newest versions. The argument `since` is the
// time at which the read arrived.
//
// The tail of the chain knows exactly which log entries are committed, so it can read any key. Any
// other serving replica has every entry that might be committed, but does not know exactly which
// ones are. Such a replica can read a key locally only if none of its unapplied entries touches
// that key.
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
		// The tail has not applied its new configuration yet, so it might not know of everything
		// that earlier configurations committed.
		return replication.Reads{Way: replication.ReadLater}
	case m.leased() || m.confirmed(since):
		return replication.Reads{Way: replication.ReadHere, Index: m.commit}
	}
	return replication.Reads{Way: replication.ReadLater}
}

// leased reports whether this node holds an unexpired read lease that is valid for the replica's
// current chain configuration.
func (m *Machine) leased() bool {
	sent, until := m.opts.Lease()
	after := m.place.leaseAfter()
	return after != 0 && sent > after && m.now < until
}

// leaseAfter returns a cutoff time for read leases. A node obtains its lease in response to a
// heartbeat. This replica can use the lease only if that heartbeat was sent after the cutoff. The
// result is 0 if the replica cannot use any lease yet.
func (p *place) leaseAfter() clock.Mono {
	return p.publishedAt
}

// confirmed reports whether this replica has completed a confirmation round that started no earlier
// than the time `since`. If such a round has not started yet, it requests one. The new round starts
// as soon as no other round is in flight.
func (m *Machine) confirmed(since clock.Mono) bool {
	p := &m.place
	own, echo := p.ownRound()
	switch {
	case !p.saved:
		return false
	case own == nil || echo >= since && echo > 0:
		return true // a confirmation round has completed, or none is needed because this replica is both head and tail
	case *own < since:
		p.roundWanted = true
		m.beginRound()
	}
	return false
}

// ownRound returns two confirmation rounds of this replica, each identified by its start time:
//   - `own` is the most recent round that this replica has started.
//   - `echo` is the most recent round that the other end of the chain has answered.
//
// Only the head and the tail start rounds. `own` is nil for a replica in the middle of the chain,
// and for a replica that is both head and tail.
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

// echoRounds answers confirmation rounds. The head answers the tail's most recent round, and the
// tail answers the head's. Call echoRounds whenever a new round or a new answer has arrived.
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
