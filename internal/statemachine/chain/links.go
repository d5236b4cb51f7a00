package chain

import (
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/plant"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// link is a neighbour that this replica feeds: the next one in the write path, or a syncing one.
type link struct {
	to base.ReplicaDescriptor

	// greeted says that the neighbour said hello: its log ends at end and is committed up to from.
	greeted bool
	end     base.LogMark
	from    uint64

	begun    bool
	next     uint64 // it was sent the log up to here
	flights  []flight
	inFlight int // bytes
	acked    uint64
	commit   uint64 // its own
	lastSent body   // what it heard last

	invited      bool       // it was told lately that this replica is there
	probe        bool       // it is to answer the next message in any case
	ticks        int        // since it last gave a sign or was asked for one
	waitingSince clock.Mono // since when it owes one; 0: it does not
	stranded     bool       // it lacks entries that this replica no longer has

	sending          bool // a snapshot is on its way
	snapshotCooldown int  // ticks for which no other snapshot follows
}

// flight is a message with entries that was not acknowledged yet.
type flight struct {
	end   uint64
	bytes int
}

// snapshotInstallTicks is how many ticks a neighbour has to install a snapshot that it received.
const snapshotInstallTicks = 20

// probeTicks is after how many ticks without an answer a neighbour is asked again.
const probeTicks = 2

func (l *link) syncs() bool { return l.to.Role == base.RoleSyncing }

// greet begins a link anew: the neighbour's log ends at end and is committed up to from.
func (l *link) greet(end base.LogMark, from uint64) {
	was := *l
	*l = link{to: was.to, greeted: true, end: end, from: from, invited: true, sending: was.sending, snapshotCooldown: was.snapshotCooldown}
	if was.stranded {
		l.stranded, l.waitingSince = true, was.waitingSince
	}
}

// begin decides from where on a neighbour gets the log, and says whether it is decided. It waits
// until this replica holds all that the other one knows to be committed.
func (m *Machine) begin(l *link, out *replication.Ready) bool {
	p := &m.place
	if l.begun && l.next >= m.log.before() {
		return true
	}
	if l.begun { // the log was truncated above what a slow neighbour was sent
		*l = link{to: l.to, waitingSince: l.waitingSince}
	}
	if !l.greeted || !p.matched || p.verified < l.from {
		return false
	}
	next := l.from
	if l.end.Index <= p.verified && m.log.has(l.end) {
		next = l.end.Index // its log has nothing else, so it needs no entry again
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

// feed sends a neighbour what it does not know yet.
func (m *Machine) feed(l *link, out *replication.Ready) {
	p := &m.place
	if !m.begin(l, out) {
		if !l.invited {
			l.invited = true
			out.Early = append(out.Early, m.message(l.to, &body{kind: kindInvite}))
		}
		return
	}
	end := p.verified
	if plant.On(plant.ChainForwardUnverified) {
		end = m.log.last.Index
	}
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

// emptyAppend returns a message without entries, which says that the neighbour was sent all up to next.
func (m *Machine) emptyAppend(l *link, content *body) replication.Outgoing {
	msg := m.message(l.to, content)
	msg.Message.Prev = m.log.mark(l.next)
	return msg
}

// hasUpdate says whether the neighbour must hear this even without new entries.
func (l *link) hasUpdate(content *body) bool {
	if l.syncs() {
		return content.commit > l.lastSent.commit
	}
	return content.saved > l.lastSent.saved || content.rounds != l.lastSent.rounds
}

// noteSent notes what the neighbour is told.
func (l *link) noteSent(content *body) {
	saved := max(l.lastSent.saved, content.saved) // more may have been announced for when a save ends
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

// arrived notes that the neighbour holds the log up to an index.
func (l *link) arrived(index uint64) {
	l.acked = max(l.acked, index)
	n := 0
	for ; n < len(l.flights) && l.flights[n].end <= l.acked; n++ {
		l.inFlight -= l.flights[n].bytes
	}
	l.flights = slices.Delete(l.flights, 0, n)
}

// responseDue says whether the neighbour is expected to give a sign.
func (l *link) responseDue(commit uint64) bool {
	switch {
	case !l.begun:
		return !l.greeted || l.stranded
	case l.acked < l.next: // even if all is committed, because the window may be full
		return true
	case l.syncs():
		return l.commit < commit
	}
	return commit < l.next
}

// tick asks a neighbour again that owes an answer, and says whether there is something to send.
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

// snapshotSent notes how the transfer of a snapshot ended. If it failed, the next hello begins
// another.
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

// tick repeats what got lost.
func (m *Machine) tick() {
	p := &m.place
	m.pending = m.pending || m.diskStalledSince() != 0 // so that the host shows it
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

// quiescent says whether nothing is under way that a tick would repeat.
func (p *place) quiescent(commit uint64) bool {
	own, echo := p.ownRound()
	return p.saved && p.helloSince == 0 && (own == nil || *own <= echo) &&
		!slices.ContainsFunc(p.links, func(l link) bool { return !l.begun || l.responseDue(commit) })
}

// keep returns the first entry that the next one in the write path may still need; 0: none.
func (p *place) keep() uint64 {
	if len(p.links) == 0 || p.links[0].syncs() {
		return 0
	}
	return p.links[0].acked + 1
}

// waitsFor returns the neighbour in the write path that owes this replica a sign, and since when. A
// replica whose own disk saves nothing waits for itself: it still answers, so nobody else would
// name it.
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
