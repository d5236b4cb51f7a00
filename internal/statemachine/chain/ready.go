package chain

import (
	"math"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// notePublished records in p.publishedAt when the host has certainly published this replica's new
// status. The new status is the first one in which the configuration epoch is durable.
//
// The host runs the replica in a loop, and publishes the status at the end of each iteration. When
// the epoch becomes durable, notePublished therefore returns true to request one more iteration. It
// records the time in that next iteration.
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

// Ready returns the Machine's pending work, or false if there is none. The host, which is the code
// that drives the Machine, performs that work. The caller must not modify the result.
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

// save adds everything that the host still has to persist to `out`: a snapshot, log entries and the
// configuration epoch.
func (m *Machine) save(out *replication.Ready) {
	s := &m.saving
	if m.snapshot == nil && s.submitted == m.log.last.Index && s.submittedEpoch == m.epoch {
		return
	}
	if out.Snapshot = m.snapshot; out.Snapshot != nil {
		m.snapshot = nil
		// The host installs the snapshot when it handles this Ready.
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

// announce tells the next replica in the chain that the entries in the Ready `out` are durable
// here. It only queues the message. The host sends it after saving those entries.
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

// apply passes entries to the host to apply, by adding them to `out`. It passes only entries that
// are both committed and durable on this replica.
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

// replyUpstream adds any pending messages for the previous replica in the chain to `out`. There are
// two kinds: a hello, which requests entries, and an acknowledgement.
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
	msg.Urgent = true
	out.Early = append(out.Early, msg)
}

func (m *Machine) message(to base.ReplicaDescriptor, b *body) replication.Outgoing {
	return replication.Outgoing{Node: to.Node, Message: replication.Message{
		Range: m.opts.Range, From: m.opts.Replica, To: to.Replica,
		Protocol: base.ProtocolChain, Epoch: m.epoch, Body: m.bodies.Keep(b.append(m.bodies.Room(maxBody))),
	}}
}
