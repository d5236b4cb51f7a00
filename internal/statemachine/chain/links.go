package chain

import (
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// link tracks replication from this replica to one downstream neighbour. The neighbour is normally
// the next replica in the chain. If this replica is the tail, the neighbour is a replica that is
// catching up (syncing).
type link struct {
	to base.ReplicaDescriptor

	// greeted is set once the neighbour has asked for entries by sending a hello message. The next
	// two fields come from that message. `end` is the neighbour's last log entry, and `from` is its
	// commit index.
	greeted bool
	end     base.LogMark
	from    uint64

	begun    bool
	next     uint64 // the log has been sent up to this index
	flights  []flight
	inFlight int // bytes sent but not yet acknowledged
	acked    uint64
	commit   uint64 // the neighbour's commit index
	lastSent body   // the body of the last message sent to the neighbour

	invited      bool       // the neighbour needs no prompt to send a hello message now, e.g. because it just got one
	probe        bool       // the next message must request a reply
	ticks        int        // ticks since the neighbour's last response or the last probe
	waitingSince clock.Mono // when the wait for the neighbour's response began; 0 if not waiting
	stranded     bool       // the neighbour needs entries that this replica has already truncated

	sending          bool // a snapshot is being sent to the neighbour
	snapshotCooldown int  // ticks until another snapshot may be sent
}

// flight describes an append message that has been sent but not acknowledged yet.
type flight struct {
	end   uint64
	bytes int
}

// snapshotInstallTicks is how many ticks this replica waits for a neighbour to install a snapshot,
// before it can send another one.
const snapshotInstallTicks = 20

// probeTicks is the number of ticks without a response after which a neighbour is probed.
const probeTicks = 2

func (l *link) syncs() bool { return l.to.Role == base.RoleSyncing }

// greet resets the link when the neighbour asks for entries with a hello message. `end` is the last
// entry of the neighbour's log, and `from` is the neighbour's commit index.
func (l *link) greet(end base.LogMark, from uint64) {
	was := *l
	*l = link{
		to:               was.to,
		greeted:          true,
		end:              end,
		from:             from,
		invited:          true,
		sending:          was.sending,
		snapshotCooldown: was.snapshotCooldown,
	}
	if was.stranded {
		l.stranded, l.waitingSince = true, was.waitingSince
	}
}

// begin chooses the log index from which to start sending to a neighbour, and reports whether
// sending can proceed.
//
// This replica must first know that its log matches the chain head's log, at least up to the
// neighbour's commit index. If the neighbour is catching up and needs entries that were already
// truncated, begin sends it a snapshot instead.
func (m *Machine) begin(l *link, out *replication.Ready) bool {
	p := &m.place
	if l.begun && l.next >= m.log.before() {
		return true
	}
	if l.begun { // the neighbour is so slow that its next entries were already truncated
		*l = link{to: l.to, waitingSince: l.waitingSince}
	}
	if !l.greeted || !p.matched || p.verified < l.from {
		return false
	}
	next := l.from
	if l.end.Index <= p.verified && m.log.has(l.end) {
		next = l.end.Index // the neighbour's log is a prefix of this log, so resend nothing
	}
	if next < m.log.before() {
		l.stranded = !l.syncs()
		if l.syncs() && !l.sending && l.snapshotCooldown == 0 {
			l.sending = true
			content := body{kind: kindSnapshot, commit: m.commit}
			msg := m.message(l.to, &content)
			msg.Message.Snapshot = &replication.SnapshotMeta{Mark: m.state.mark, Config: m.state.config}
			out.Early = append(out.Early, msg)
		}
		l.greeted = l.stranded
		return false
	}
	*l = link{to: l.to, begun: true, next: next, acked: next}
	return true
}

// feed sends a neighbour the log entries and progress updates that it lacks. It sends only as much
// as the flow-control window allows.
func (m *Machine) feed(l *link, out *replication.Ready) {
	p := &m.place
	if !m.begin(l, out) {
		if !l.invited {
			l.invited = true
			out.Early = append(out.Early, m.message(l.to, &body{kind: kindInvite}))
		}
		return
	}
	if l.probe {
		m.probeAhead(l, out)
	}
	end := p.verified
	content := body{kind: kindAppend, saved: m.durable(), commit: m.commit, rounds: p.down, reply: l.probe}
	for l.next < end && len(l.flights) < m.opts.MaxInflightMessages && l.inFlight < m.opts.MaxInflightBytes {
		msg := m.message(l.to, &content)
		msg.Message.Prev = m.log.mark(l.next)
		msg.Message.Entries = m.log.read(l.next, end, m.opts.MaxMessageBytes)
		l.sent(msg.Message.Entries)
		l.noteSent(&content)
		content.reply = false
		out.Early = append(out.Early, msg)
	}
	if l.probe || l.hasUpdate(&content) {
		l.noteSent(&content)
		out.Early = append(out.Early, m.emptyAppend(l, &content))
	}
}

// probeAhead sends a second probe, which overtakes the entries in flight. The neighbour's reply
// shows that it is only waiting for them, so the placement service does not remove it (O2). The
// probe refers to an entry that the neighbour has, and therefore looks like no gap.
func (m *Machine) probeAhead(l *link, out *replication.Ready) {
	if l.syncs() || l.acked < m.log.before() || !m.opts.MayOvertake(l.to.Node, m.now) {
		return
	}
	msg := m.message(l.to, &body{kind: kindAppend, reply: true})
	msg.Message.Prev = m.log.mark(l.acked)
	msg.Urgent = true
	out.Early = append(out.Early, msg)
}

// emptyAppend returns an append message without entries. The message's Prev field identifies the
// last entry sent (l.next), so the neighbour can tell whether it has missed any entries.
func (m *Machine) emptyAppend(l *link, content *body) replication.Outgoing {
	msg := m.message(l.to, content)
	msg.Message.Prev = m.log.mark(l.next)
	return msg
}

// hasUpdate reports whether the message body `content` would tell the neighbour anything new about
// replication progress. If so, the message must be sent even if there are no new entries.
func (l *link) hasUpdate(content *body) bool {
	if l.syncs() {
		return content.commit > l.lastSent.commit
	}
	return content.saved > l.lastSent.saved || content.rounds != l.lastSent.rounds
}

// noteSent records that the message body `content` was sent to the neighbour.
func (l *link) noteSent(content *body) {
	// Never lower lastSent.saved. Machine.announce might already have queued a message with a
	// higher value, to be sent when the current log write completes.
	saved := max(l.lastSent.saved, content.saved)
	l.lastSent, l.probe = *content, false
	l.lastSent.saved = saved
}

func (l *link) sent(list []base.Entry) {
	f := flight{end: list[len(list)-1].Index}
	for i := range list {
		f.bytes += list[i].Size()
	}
	l.next = f.end
	l.flights = append(l.flights, f)
	l.inFlight += f.bytes
}

// arrived records that the neighbour has received the log up to the given index. Those entries no
// longer count against the flow-control window.
func (l *link) arrived(index uint64) {
	l.acked = max(l.acked, index)
	n := 0
	for ; n < len(l.flights) && l.flights[n].end <= l.acked; n++ {
		l.inFlight -= l.flights[n].bytes
	}
	l.flights = slices.Delete(l.flights, 0, n)
}

// responseDue reports whether this replica is waiting for a response from the neighbour.
func (l *link) responseDue(commit uint64) bool {
	switch {
	case !l.begun:
		return !l.greeted || l.stranded
	// Wait until the neighbour has acknowledged every entry that was sent, even a committed one.
	// The flow-control window might be full, and only an acknowledgement makes room in it.
	case l.acked < l.next:
		return true
	case l.syncs():
		return l.commit < commit
	}
	return commit < l.next
}

// tick advances the link's timers. If the neighbour's response is overdue, it schedules a probe,
// which asks the neighbour to reply. It reports whether there is something to send.
func (l *link) tick(now clock.Mono, commit uint64) bool {
	l.snapshotCooldown = max(0, l.snapshotCooldown-1)
	switch owes := l.responseDue(commit); {
	case !owes && l.begun:
		l.ticks, l.waitingSince = 0, 0
		return false
	case !owes:
		l.waitingSince = 0
	case l.waitingSince == 0:
		l.waitingSince = now
	}
	if l.ticks++; l.ticks < probeTicks {
		return false
	}
	l.ticks, l.probe, l.invited = 0, true, false
	return true
}

// snapshotSent records the result of a snapshot transfer. A failed transfer is retried the next
// time that the neighbour asks for entries.
func (m *Machine) snapshotSent(n replication.SnapshotSent) {
	for i := range m.place.links {
		if l := &m.place.links[i]; l.to.Replica == n.To && l.sending {
			l.sending = false
			if n.OK {
				l.snapshotCooldown = snapshotInstallTicks
			}
		}
	}
}

// tick retransmits messages that might have been lost. There are three kinds:
//   - Hello messages, which request entries.
//   - Probes, which request a reply.
//   - The messages of the current confirmation round (see rounds.go).
func (m *Machine) tick() {
	p := &m.place
	// if the disk is stalled, produce a Ready so that the host reports it
	m.pending = m.pending || m.diskStalledSince() != 0
	if !p.active || !p.saved {
		return
	}
	if p.helloSince != 0 {
		p.hello, m.pending = true, true
	}
	for i := range p.links {
		m.pending = p.links[i].tick(m.now, m.commit) || m.pending
	}
	if own, echo := p.ownRound(); own != nil && *own > echo && m.now.Sub(*own) >= probeTicks*m.opts.Tick {
		p.roundWanted = true
		m.beginRound()
	}
}

// quiescent reports whether the replica has no messages that a tick might need to retransmit.
func (p *place) quiescent(commit uint64) bool {
	own, echo := p.ownRound()
	return p.saved && p.helloSince == 0 && (own == nil || *own <= echo) &&
		!slices.ContainsFunc(p.links, func(l link) bool { return !l.begun || l.responseDue(commit) })
}

// keep returns the first log index that the next replica in the chain might still need. It returns
// 0 if this replica has no successor that takes part in writes.
func (p *place) keep() uint64 {
	if len(p.links) == 0 || p.links[0].syncs() {
		return 0
	}
	return p.links[0].acked + 1
}

// Acknowledged returns the last index that another replica is known to have. It is 0 unless this
// replica sends entries to it.
func (m *Machine) Acknowledged(neighbour base.ReplicaID) uint64 {
	for i := range m.place.links {
		if l := &m.place.links[i]; l.to.Replica == neighbour {
			return l.acked
		}
	}
	return 0
}

// waitsFor returns the neighbour whose response this replica is waiting for, and when the wait
// began.
//
// If this replica's own disk is stalled, it returns its own ID instead. Its neighbours cannot
// detect such a stall, because the replica still responds to their messages.
func (m *Machine) waitsFor() (base.ReplicaID, clock.Mono) {
	p := &m.place
	if since := m.diskStalledSince(); since != 0 {
		return m.opts.Replica, since
	}
	if !p.active {
		return 0, 0
	}
	if len(p.links) > 0 && !p.links[0].syncs() && p.links[0].waitingSince != 0 {
		return p.links[0].to.Replica, p.links[0].waitingSince
	}
	if p.helloSince != 0 {
		return p.predecessor.Replica, p.helloSince
	}
	return 0, 0
}
