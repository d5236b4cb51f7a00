package chain

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/plant"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// place is all that a replica knows and does in one epoch. Every record begins a new one.
type place struct {
	self        base.ReplicaID
	config      replication.Configuration
	active      bool // it takes part
	role        base.Role
	head, tail  base.ReplicaID
	predecessor base.ReplicaDescriptor // the neighbour that feeds this replica; zero at the head
	links       []link                 // those that this replica feeds

	verified      uint64 // up to here the log surely equals the head's
	upstreamSaved uint64 // up to here everyone before this replica has saved it
	tailCommit    uint64 // the tail's commit index, at a syncing replica

	matched    bool       // an append matched the log, so that verified means something; always at the head
	helloSince clock.Mono // since when the neighbour before owes an append; 0: it does not
	// invited says that this neighbour has said that it is there. If it does not hear the answer,
	// it says so again and again.
	invited bool
	hello   bool // to be said in the next Ready
	reply   bool // the same for an acknowledgement
	lastAck ackState

	down, up    rounds
	roundWanted bool // a round is to begin once the one under way returned

	saved      bool // the epoch is durable
	publishing bool // the host's turn shows that
	// publishedAt is when the host surely had shown it. Only reports that are sent later say that this
	// replica takes part in the epoch. 0: not yet.
	publishedAt clock.Mono
}

// ackState is what the neighbour before was told last.
type ackState struct {
	verified uint64 // by a syncing replica
	commit   uint64
	rounds   rounds
}

// newPlace returns a replica's place in a configuration.
func newPlace(c replication.Configuration, self base.ReplicaID) place {
	p := place{self: self, config: c}
	var last base.ReplicaDescriptor // in the write path, so far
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

// isHead says whether this replica orders in its epoch.
func (p *place) isHead() bool { return p.active && p.head == p.self }

// isTail says whether this replica commits in its epoch.
func (p *place) isTail() bool { return p.active && p.tail == p.self }

// install begins a new epoch with the members of a record. It ignores records that are not newer,
// and those that no chain can have.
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
	// A term has one head in one life, so that no two entries have the same index and term.
	if c.Term != c.Epoch && !continues && !plant.On(plant.ChainHeadKeepsTerm) {
		p.active = false
		return
	}
	p.matched = true
	if mark := m.order(base.EntryConfiguration, c.Append(nil)); !continues {
		m.termStart = mark.Index
	}
}

// fence ends this replica's part in an epoch and in all before it.
func (m *Machine) fence(epoch uint64) {
	if epoch < m.epoch || epoch >= limit {
		return
	}
	m.place.active = false
	m.pending = m.pending || epoch > m.epoch
	m.epoch = epoch
}

// requestAppend has this replica say hello to the neighbour before it, now and until an append comes.
func (p *place) requestAppend(now clock.Mono) {
	if p.predecessor.Replica != 0 && p.helloSince == 0 {
		p.helloSince, p.hello = now, true
	}
}
