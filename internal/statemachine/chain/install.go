package chain

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// place holds a replica's state within one configuration of the chain: its position in the chain,
// and its replication progress with each neighbour. The replica creates a new place whenever it
// installs a new configuration.
type place struct {
	self       base.ReplicaID
	config     replication.Configuration
	active     bool // the replica participates in this configuration of the chain
	role       base.Role
	head, tail base.ReplicaID
	// predecessor is the replica that sends log entries to this one. It is zero if this replica is
	// the head of the chain.
	predecessor base.ReplicaDescriptor
	links       []link // the replicas to which this one sends the log

	verified      uint64 // this log is known to match the chain head's log up to this index
	upstreamSaved uint64 // all predecessors have persisted the log up to this index
	tailCommit    uint64 // the tail's commit index; used only while this replica is catching up from the tail

	// matched becomes true when the local log first matches an append message from the predecessor.
	// The field `verified` is valid only after that. At the head of the chain, matched is always
	// true.
	matched    bool
	helloSince clock.Mono // when the replica started asking its predecessor for entries; 0 if it is not asking
	// invited is set once the predecessor has prompted this replica to send a hello message, which
	// requests log entries. The predecessor repeats the prompt until it receives a hello.
	invited bool
	hello   bool // the next Ready must ask the predecessor for entries (a hello message)
	reply   bool // the next Ready must send an acknowledgement
	lastAck ackState

	down, up rounds
	// roundWanted is set if another confirmation round must start as soon as the current one
	// completes. See rounds.go.
	roundWanted bool

	saved bool // the replica has persisted this configuration's epoch
	// publishing is set for one iteration of the host's worker loop, after the epoch has become
	// durable. During that iteration, the host publishes the first replica status that reports the
	// epoch as durable.
	publishing bool
	// publishedAt is a time by which the host had published a replica status that reports this
	// epoch as durable. It is 0 until then. Only heartbeats that are sent after this time are
	// guaranteed to report the replica as active in the epoch.
	publishedAt clock.Mono
}

// ackState is what this replica reports to its predecessor in an acknowledgement. Whenever one of
// these values changes, the replica sends a new acknowledgement.
type ackState struct {
	verified uint64 // set only by a replica that is still catching up from the tail (RoleSyncing)
	commit   uint64
	rounds   rounds
}

// newPlace returns the initial state of the replica `self` in the chain configuration c.
func newPlace(c replication.Configuration, self base.ReplicaID) place {
	p := place{self: self, config: c}
	var last base.ReplicaDescriptor // the previous member of the chain's write path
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
	// Each term must have exactly one head, and a head must not continue its old term after a
	// restart. Otherwise two different entries could get the same index and term.
	if c.Term != c.Epoch && !continues {
		p.active = false
		return
	}
	p.matched = true
	if mark := m.order(base.EntryConfiguration, c.Append(nil)); !continues {
		m.termStart = mark.Index
	}
}

// fence stops this replica from taking part in any chain configuration up to and including the
// given epoch.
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
