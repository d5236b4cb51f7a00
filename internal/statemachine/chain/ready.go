package chain

import (
	"math"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// notePublished sets p.publishedAt, a time by which the host has certainly published this replica's
// status with its durable configuration epoch.
//
// The host runs the replica in a loop. It publishes the status at the end of the loop iteration in
// which the epoch becomes durable, so notePublished can record the time only in a later iteration.
// It returns true to ask the host for that extra iteration.
func (p *place) notePublished(now clock.Mono) bool {
	switch {
	case !p.saved || p.publishedAt != 0:
	case p.publishing:
		p.publishedAt = now
	default:
		p.publishing = true
		return true
	}
	return false
}

// Ready returns the pending work for the host, or false if there is none. The caller must not
// modify the result.
func (m *Machine) Ready(now clock.Mono) (out replication.Ready, ok bool) {
	m.now = now
	if !m.pending {
		return out, false
	}
	m.pending = m.place.notePublished(now)
	m.save(&out)
	// Send nothing until the current configuration epoch is saved on disk. Otherwise the replica
	// could crash, forget that it has taken part in the epoch, and enter the same epoch again.
	if m.place.active && m.place.saved {
		m.replyUpstream(&out)
		for i := range m.place.links {
			m.feed(&m.place.links[i], &out)
		}
		m.announce(&out)
	}
	m.apply(&out)
	return out, out.Save || len(out.Early)+len(out.Committed) > 0
}

// save adds the snapshot, entries and epoch that still have to be persisted to the Ready.
func (m *Machine) save(out *replication.Ready) {
	s := &m.saving
	if m.snapshot == nil && s.submitted == m.log.last.Index && s.submittedEpoch == m.epoch {
		return
	}
	if out.Snapshot = m.snapshot; out.Snapshot != nil {
		m.snapshot = nil
		// the host installs the snapshot with this Ready
		m.state = applied{mark: out.Snapshot.Mark, config: out.Snapshot.Config}
	}
	if s.submitted < m.log.last.Index {
		out.Entries = m.log.read(s.submitted, m.log.last.Index, math.MaxInt)
	}
	out.HardState = replication.HardState{Term: m.epoch, Commit: m.commit}
	out.Save, out.MustSync = true, true
	s.submitted, s.submittedEpoch = m.log.last.Index, m.epoch
	s.inFlight = append(s.inFlight, save{end: s.submitted, epoch: m.epoch, begun: m.now})
}

// announce queues a message for the next replica in the chain. The message states that the entries
// in this Ready are durable. The host sends the message as soon as it has saved those entries.
func (m *Machine) announce(out *replication.Ready) {
	p := &m.place
	if !out.Save || len(p.links) == 0 {
		return
	}
	l := &p.links[0]
	saved := m.durableAfter(m.saving.submitted)
	if !l.begun || l.syncs() || saved <= l.lastSent.saved {
		return
	}
	l.lastSent.saved = saved
	out.Late = append(out.Late, m.emptyAppend(l,
		&body{kind: kindAppend, saved: saved, commit: m.commit, rounds: p.down}))
}

// apply adds entries to the Ready for the host to apply. It adds an entry once the entry is both
// committed and locally durable.
func (m *Machine) apply(out *replication.Ready) {
	end := min(m.commit, m.saving.saved)
	if m.dispatched >= end {
		return
	}
	out.Committed = m.log.read(m.dispatched, end, m.opts.MaxMessageBytes)
	if err := m.state.note(out.Committed); err != nil {
		m.broken(fault.Corrupt, "cannot apply the committed log entries: %v", err)
	}
	m.dispatched = out.Committed[len(out.Committed)-1].Index
	m.log.release(m.dispatched)
	m.pending = m.pending || m.dispatched < end
}

// replyUpstream adds the pending messages for the predecessor to the Ready: a hello (a request for
// entries), an acknowledgement, or both.
func (m *Machine) replyUpstream(out *replication.Ready) {
	p := &m.place
	if p.predecessor.Replica == 0 {
		return
	}
	if p.hello {
		p.hello = false
		msg := m.message(p.predecessor, &body{kind: kindHello, commit: m.commit})
		msg.Message.Prev = m.log.last
		if p.matched {
			msg.Message.Prev = m.log.mark(p.verified)
		}
		out.Early = append(out.Early, msg)
	}
	content := ackState{commit: m.commit, rounds: p.up}
	if p.role == base.RoleSyncing {
		content.verified = p.verified
	}
	if !p.matched || !p.reply && content == p.lastAck {
		return
	}
	p.lastAck, p.reply = content, false
	msg := m.message(p.predecessor, &body{kind: kindAck, commit: m.commit, rounds: p.up})
	msg.Message.Prev.Index = p.verified
	out.Early = append(out.Early, msg)
}

func (m *Machine) message(to base.ReplicaDescriptor, b *body) replication.Outgoing {
	return replication.Outgoing{Node: to.Node, Message: replication.Message{
		Range: m.opts.Range, From: m.opts.Replica, To: to.Replica,
		Protocol: base.ProtocolChain, Epoch: m.epoch, Body: m.bodies.Keep(b.append(m.bodies.Room(maxBody))),
	}}
}
