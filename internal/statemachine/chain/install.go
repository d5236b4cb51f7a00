package chain

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// place holds all of a replica's state for one chain configuration (epoch). That includes its
// position in the chain and its replication progress with its neighbours. The replica creates a new
// place whenever it installs a new configuration.
type place struct {
	self       base.ReplicaID
	config     replication.Configuration
	active     bool // the replica participates in this configuration of the chain
	role       base.Role
	head, tail base.ReplicaID
	// the replica that sends log entries to this replica; zero if this replica is the head
	predecessor base.ReplicaDescriptor
	links       []link // the replicas to which this one sends the log

	verified      uint64 // the log is known to match the head's up to this index
	upstreamSaved uint64 // all predecessors have persisted the log up to this index
	tailCommit    uint64 // the tail's commit index; used only while this replica is catching up from the tail

	// matched is true once an append from the predecessor has matched the local log. The field
	// `verified` is valid only from then on. At the head, matched is always true.
	matched    bool
	helloSince clock.Mono // when the replica began requesting entries with hello messages; 0 if it is not waiting
	// invited is set once the predecessor has asked this replica for a hello message. The
	// predecessor repeats that request until it receives a hello.
	invited bool
	hello   bool // the next Ready must send a hello message, which requests entries
	reply   bool // the next Ready must send an acknowledgement
	lastAck ackState

	down, up rounds
	// roundWanted is set if a new confirmation round (see rounds.go) must start as soon as the
	// round in flight has completed.
	roundWanted bool

	saved bool // the epoch is durable
	// publishing is set while the host is publishing the first replica status that shows this epoch
	// as durable. It stays set for one iteration of the host's worker loop.
	publishing bool
	// publishedAt is a time at which the host had certainly published a replica status that shows
	// this epoch as durable. It is 0 until the host has published such a status. Heartbeats sent
	// after publishedAt are certain to report that this replica is active in the epoch. Earlier
	// heartbeats may not.
	publishedAt clock.Mono
}

// ackState is the content of an acknowledgement to the predecessor. The replica sends a new
// acknowledgement whenever this content changes.
type ackState struct {
	verified uint64 // set only by a replica that is still catching up from the tail (RoleSyncing)
	commit   uint64
	rounds   rounds
}

// newPlace returns the initial state of replica self in a configuration.
func newPlace(c replication.Configuration, self base.ReplicaID) place {
	p := place{self: self, config: c}
	var last base.ReplicaDescriptor // the last write-path member seen so far
	own, _ := c.Member(self)
	p.role = own.Role
	p.active = p.role.Writes() || p.role == base.RoleSyncing
	for _, r := range c.Members {
		if !r.Role.Writes() {
			continue
		}
		if last.Replica == 0 {
			p.head = r.Replica
		}
		switch self {
		case r.Replica:
			p.predecessor = last
		case last.Replica:
			p.links = []link{{to: r}}
		}
		last = r
	}
	p.tail = last.Replica
	for _, r := range c.Members {
		if r.Role == base.RoleSyncing && p.tail == self {
			p.links = append(p.links, link{to: r})
		}
	}
	if p.role == base.RoleSyncing {
		p.predecessor = last
	}
	return p
}

// isHead reports whether this replica is the active head, which orders writes.
func (p *place) isHead() bool { return p.active && p.head == p.self }

// isTail reports whether this replica is the active tail, which commits writes.
func (p *place) isTail() bool { return p.active && p.tail == p.self }

// install starts a new epoch (a new configuration of the chain) from a configuration record. It
// ignores records that are stale or invalid.
func (m *Machine) install(c replication.Configuration) {
	if c.Epoch <= m.epoch || checkConfiguration(&c) != nil {
		return
	}
	continues := m.place.isHead() && m.place.config.Term == c.Term
	m.epoch, m.place, m.pending = c.Epoch, newPlace(c, m.opts.Replica), true
	p := &m.place
	if !p.isHead() {
		p.requestAppend(m.now)
		return
	}
	// Each term must have a single head, and a head that has restarted must not resume its term.
	// Otherwise, two different entries could get the same index and term.
	if c.Term != c.Epoch && !continues {
		p.active = false
		return
	}
	p.matched = true
	if mark := m.order(base.EntryConfiguration, c.Append(nil)); !continues {
		m.termStart = mark.Index
	}
}

// fence stops this replica from participating in the chain configuration with the given epoch
// number, and in all earlier configurations.
func (m *Machine) fence(epoch uint64) {
	if epoch < m.epoch || epoch >= limit {
		return
	}
	m.place.active = false
	m.pending = m.pending || epoch > m.epoch
	m.epoch = epoch
}

// requestAppend asks the predecessor for entries by sending a hello message. The hello is repeated
// on every tick until an append arrives.
func (p *place) requestAppend(now clock.Mono) {
	if p.predecessor.Replica != 0 && p.helloSince == 0 {
		p.helloSince, p.hello = now, true
	}
}
