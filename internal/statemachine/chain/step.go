package chain

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// Step handles a message from another replica. It returns an error if the message belongs to
// another epoch or could not have come from a correct replica. A rejected message leaves the
// Machine unchanged.
func (m *Machine) Step(now clock.Mono, msg replication.Message) error {
	m.now = now
	got := received{Message: &msg}
	if msg.Protocol != base.ProtocolChain || !got.decode(msg.Body) {
		return got.reject(fault.Invalid, "is not a valid chain message")
	}
	if err := m.check(&got); err != nil {
		return err
	}
	p := &m.place
	switch got.kind {
	case kindAppend:
		return m.handleAppend(&got)
	case kindInvite:
		// The previous replica in the chain invites this replica to request entries with a hello
		// message. It does so after entering a new configuration, or after truncating entries that
		// this replica needs.
		if !p.invited || p.helloSince == 0 {
			p.invited, p.helloSince = true, m.now
		}
		p.hello, m.pending = true, true
	case kindSnapshot:
		m.handleSnapshot(msg.Snapshot)
	case kindHello:
		p.link(msg.From).greet(msg.Prev, got.commit)
		m.pending = true
	case kindAck:
		m.handleAck(&got)
	}
	return nil
}

// handleAppend handles an append message from the previous replica in the chain. The sender has
// already verified that the entries match the head's log.
func (m *Machine) handleAppend(msg *received) error {
	p := &m.place
	end := msg.Prev.Index + uint64(len(msg.Entries))
	// An append without new entries can normally be skipped. However, it may be the response to
	// this replica's hello message, which requests entries. That response must be processed, and
	// after a snapshot it may contain no new entries.
	if !p.matched || end > p.verified || p.helloSince != 0 && end == p.verified {
		if !m.log.has(msg.Prev) || !p.matched && msg.Prev.Index < m.commit {
			p.requestAppend(m.now)
			m.pending = m.pending || p.hello
			return nil
		}
		if err := m.accept(msg); err != nil {
			return err
		}
		p.matched, p.helloSince, p.hello = true, 0, false
		p.verified = max(p.verified, min(end, m.log.last.Index))
	}
	p.upstreamSaved, p.tailCommit = max(p.upstreamSaved, msg.saved), max(p.tailCommit, msg.commit)
	p.reply = p.reply || msg.reply
	m.pending = true
	if p.down.merge(msg.rounds) {
		m.echoRounds()
	}
	m.advance()
	return nil
}

// accept appends those entries of msg that this replica lacks. It first truncates any local entries
// that conflict with them. Such entries came from a former head of the chain, and were never
// committed.
func (m *Machine) accept(msg *received) error {
	for i := range msg.Entries {
		e := &msg.Entries[i]
		if term, held := m.log.term(e.Index); held && term == e.Term || e.Index <= m.log.before() {
			continue
		} else if held && e.Index <= max(m.commit, m.place.verified) {
			return msg.reject(fault.Corrupt, "conflicts with a committed or verified log entry")
		} else if held {
			m.log.truncate(e.Index - 1)
			m.saving.truncate(e.Index - 1)
		}
		m.log.append(msg.Entries[i:]...)
		return nil
	}
	return nil
}

// handleSnapshot accepts a snapshot and restarts the log after it. It ignores a snapshot whose
// index this replica has already committed.
func (m *Machine) handleSnapshot(s *replication.SnapshotMeta) {
	p := &m.place
	if s.Mark.Index <= m.commit {
		return
	}
	m.snapshot, m.pending = s, true
	m.log.reset(s.Mark)
	m.saving.truncate(0)
	m.saving.submitted = s.Mark.Index
	m.commit, m.dispatched = s.Mark.Index, s.Mark.Index
	p.verified, p.matched, p.helloSince = s.Mark.Index, true, 0
	p.requestAppend(m.now)
}

// handleAck handles an acknowledgement from a replica further down the chain. In a chain, the
// commit index originates at the tail and travels toward the head. If the sender is the next
// replica that writes pass through, handleAck adopts the sender's commit index.
func (m *Machine) handleAck(msg *received) {
	l := m.place.link(msg.From)
	if msg.Prev.Index > l.acked {
		m.opts.NoteAck(l.to.Node, m.now)
	}
	l.arrived(msg.Prev.Index)
	l.commit = max(l.commit, msg.commit)
	l.waitingSince, l.ticks = 0, 0
	m.pending = true // the flow-control window may have reopened
	if l.syncs() {
		return
	}
	m.commitTo(msg.commit)
	if m.place.up.merge(msg.rounds) {
		m.echoRounds()
	}
}

// link returns the link to a downstream neighbour, or nil if id is not one.
func (p *place) link(id base.ReplicaID) *link {
	for i := range p.links {
		if p.links[i].to.Replica == id {
			return &p.links[i]
		}
	}
	return nil
}

// check rejects messages from other epochs, and messages that a correct replica would never send.
func (m *Machine) check(msg *received) error {
	p := &m.place
	switch {
	case msg.Range != m.opts.Range:
		return msg.reject(fault.Invalid, "is for another range")
	case msg.To != m.opts.Replica:
		return msg.reject(fault.Invalid, "is for another replica")
	case msg.Epoch != m.epoch || !p.active:
		return msg.reject(fault.Conflict, "belongs to an epoch in which this replica is not active")
	case msg.Prev.Index >= limit || msg.Prev.Term >= limit || msg.saved >= limit || msg.commit >= limit ||
		msg.round < 0 || msg.echo < 0:
		return msg.reject(fault.Corrupt, "has an index, term or round number that is out of bounds")
	case len(msg.Entries) > 0 && msg.kind != kindAppend || (msg.Snapshot != nil) != (msg.kind == kindSnapshot):
		return msg.reject(fault.Corrupt, "has a payload that does not match its type")
	}
	own, _ := p.ownRound()
	switch msg.kind {
	case kindAppend, kindInvite, kindSnapshot:
		if msg.From != p.predecessor.Replica {
			return msg.reject(fault.Invalid, "does not come from this replica's predecessor")
		}
		if p.isTail() && own != nil && msg.echo > *own {
			return msg.reject(fault.Corrupt,
				"acknowledges a leadership check (a round trip between head and tail) that was never started")
		}
		if msg.kind == kindSnapshot {
			return m.checkSnapshot(msg)
		}
		return msg.checkEntries()
	case kindHello, kindAck:
		switch l := p.link(msg.From); {
		case l == nil:
			return msg.reject(fault.Invalid, "does not come from a downstream neighbour of this replica")
		case msg.commit > msg.Prev.Index:
			return msg.reject(fault.Corrupt, "has a commit index beyond the end of the sender's log")
		case msg.kind == kindAck && msg.Prev.Index > p.verified:
			return msg.reject(fault.Corrupt, "acknowledges entries that were never sent")
		case p.isHead() && own != nil && msg.echo > *own:
			return msg.reject(fault.Corrupt,
				"acknowledges a leadership check (a round trip between head and tail) that was never started")
		}
		return nil
	}
	return msg.reject(fault.Invalid, "is of an unknown type")
}

func (msg *received) checkEntries() error {
	term := msg.Prev.Term
	for i := range msg.Entries {
		e := &msg.Entries[i]
		if e.Index != msg.Prev.Index+1+uint64(i) || e.Term < term || e.Term == 0 || e.Term > msg.Epoch ||
			e.Index >= limit {
			return msg.reject(fault.Corrupt, "carries entries out of order")
		}
		term = e.Term
		switch e.Type {
		case base.EntryCommand, base.EntryProtocolSwitch, base.EntryNoop:
			// A chain's log can contain no-ops from a time when the range used Raft.
		case base.EntryConfiguration:
			if err := new(replication.Configuration).Decode(e.Data); err != nil {
				return msg.reject(fault.Corrupt, "carries a configuration that does not parse")
			}
		default:
			return msg.reject(fault.Corrupt, "carries an entry of an unknown type")
		}
	}
	return nil
}

func (m *Machine) checkSnapshot(msg *received) error {
	s := msg.Snapshot
	switch {
	case m.place.role != base.RoleSyncing:
		return msg.reject(fault.Invalid, "carries a snapshot for a replica that is not syncing")
	case s.Mark.Index == 0 || s.Mark.Index >= limit || s.Mark.Term == 0 || s.Mark.Term > msg.Epoch ||
		s.Config.Epoch > msg.Epoch:
		return msg.reject(fault.Corrupt, "carries a snapshot with an invalid index, term or epoch")
	}
	return nil
}

func (msg *received) reject(kind fault.Kind, reason string) error {
	return fault.New(kind, "the chain message of type %d from replica %d to replica %d at epoch %d %s",
		msg.kind, msg.From, msg.To, msg.Epoch, reason).OnRange(msg.Range)
}
