package chain

import (
	"math"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/plant"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// show notes when the host has shown that the replica is in its epoch. The host does so at the end
// of the turn that learns of the save. It returns true if another turn is needed to know that.
func (p *place) show(now clock.Mono) bool {
	switch {
	case !p.saved || p.shown != 0:
	case p.showing:
		p.shown = now
	default:
		p.showing = true
		return true
	}
	return false
}

// Ready returns the work that the machine has for its host; false if there is none. The caller must
// not change it.
func (m *Machine) Ready(now clock.Mono) (out replication.Ready, ok bool) {
	m.now = now
	if !m.pending {
		return out, false
	}
	m.pending = m.place.show(now)
	m.save(&out)
	// An epoch that a crash could undo is not spoken of: the replica would begin it again.
	if m.place.active && (m.place.saved || plant.On(plant.ChainFenceNotSaved)) {
		m.answer(&out)
		for i := range m.place.links {
			m.feed(&m.place.links[i], &out)
		}
		m.announce(&out)
	}
	m.apply(&out)
	return out, out.Save || len(out.Early)+len(out.Committed) > 0
}

// save gives the host what is not saved yet.
func (m *Machine) save(out *replication.Ready) {
	s := &m.saving
	if m.snapshot == nil && s.given == m.log.last.Index && s.asked == m.epoch {
		return
	}
	if out.Snapshot = m.snapshot; out.Snapshot != nil {
		m.snapshot = nil
		m.state = applied{mark: out.Snapshot.Mark, config: out.Snapshot.Config} // the host installs it now
	}
	if s.given < m.log.last.Index {
		out.Entries = m.log.read(s.given, m.log.last.Index, math.MaxInt)
	}
	out.HardState = replication.HardState{Term: m.epoch, Commit: m.commit}
	out.Save, out.MustSync = true, true
	s.given, s.asked = m.log.last.Index, m.epoch
	s.under = append(s.under, save{end: s.given, epoch: m.epoch, begun: m.now})
}

// announce tells the next one in the write path, once the save ends, that it did.
func (m *Machine) announce(out *replication.Ready) {
	p := &m.place
	if !out.Save || len(p.links) == 0 {
		return
	}
	l := &p.links[0]
	saved := m.durableAfter(m.saving.given)
	if !l.begun || l.syncs() || saved <= l.told.saved {
		return
	}
	l.told.saved = saved
	out.Late = append(out.Late, m.tell(l, &body{kind: kindAppend, saved: saved, commit: m.commit, rounds: p.down}))
}

// apply gives the host the entries that are committed and saved.
func (m *Machine) apply(out *replication.Ready) {
	end := min(m.commit, m.saving.saved)
	if m.given >= end {
		return
	}
	out.Committed = m.log.read(m.given, end, m.opts.MaxMessageBytes)
	if err := m.state.note(out.Committed); err != nil {
		m.broken(fault.Corrupt, "cannot apply its log: %v", err)
	}
	m.given = out.Committed[len(out.Committed)-1].Index
	m.log.release(m.given)
	m.pending = m.pending || m.given < end
}

// answer speaks to the neighbour before this replica.
func (m *Machine) answer(out *replication.Ready) {
	p := &m.place
	if p.before.Replica == 0 {
		return
	}
	if p.hello {
		p.hello = false
		msg := m.message(p.before, &body{kind: kindHello, commit: m.commit})
		msg.Message.Prev = m.log.last
		if p.met {
			msg.Message.Prev = m.log.mark(p.verified)
		}
		out.Early = append(out.Early, msg)
	}
	say := told{commit: m.commit, rounds: p.up}
	if p.role == base.RoleSyncing {
		say.verified = p.verified
	}
	if !p.met || !p.reply && say == p.told {
		return
	}
	p.told, p.reply = say, false
	msg := m.message(p.before, &body{kind: kindAck, commit: m.commit, rounds: p.up})
	msg.Message.Prev.Index = p.verified
	out.Early = append(out.Early, msg)
}

func (m *Machine) message(to base.ReplicaDescriptor, b *body) replication.Outgoing {
	return replication.Outgoing{Node: to.Node, Message: replication.Message{
		Range: m.opts.Range, From: m.opts.Replica, To: to.Replica,
		Protocol: base.ProtocolChain, Epoch: m.epoch, Body: m.bodies.Keep(b.append(m.bodies.Room(maxBody))),
	}}
}
