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
	told     body   // what it heard last

	invited  bool       // it was told lately that this replica is there
	ask      bool       // it is to answer the next message in any case
	ticks    int        // since it last gave a sign or was asked for one
	silent   clock.Mono // since when it owes one; 0: it does not
	stranded bool       // it lacks entries that this replica no longer has

	sending bool // a snapshot is on its way
	quiet   int  // ticks for which no other snapshot follows
}

// flight is a message with entries that was not acknowledged yet.
type flight struct {
	end   uint64
	bytes int
}

// patience is how many ticks a neighbour has to install a snapshot that it received.
const patience = 20

// probeTicks is after how many ticks without an answer a neighbour is asked again.
const probeTicks = 2

func (l *link) syncs() bool { return l.to.Role == base.RoleSyncing }

// greet begins a link anew: the neighbour's log ends at end and is committed up to from.
func (l *link) greet(end base.LogMark, from uint64) {
	was := *l
	*l = link{to: was.to, greeted: true, end: end, from: from, invited: true, sending: was.sending, quiet: was.quiet}
	if was.stranded {
		l.stranded, l.silent = true, was.silent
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
		*l = link{to: l.to, silent: l.silent}
	}
	if !l.greeted || !p.met || p.verified < l.from {
		return false
	}
	next := l.from
	if l.end.Index <= p.verified && m.log.has(l.end) {
		next = l.end.Index // its log has nothing else, so it needs no entry again
	}
	if next < m.log.before() {
		l.stranded = !l.syncs()
		if l.syncs() && !l.sending && l.quiet == 0 {
			l.sending = true
			say := body{kind: kindSnapshot, commit: m.commit}
			msg := m.message(l.to, &say)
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
	say := body{kind: kindAppend, saved: m.durable(), commit: m.commit, rounds: p.down, reply: l.ask}
	for l.next < end && len(l.flights) < m.opts.MaxInflightMessages && l.inFlight < m.opts.MaxInflightBytes {
		msg := m.message(l.to, &say)
		msg.Message.Prev = m.log.mark(l.next)
		msg.Message.Entries = m.log.read(l.next, end, m.opts.MaxMessageBytes)
		l.sent(msg.Message.Entries)
		l.hear(&say)
		say.reply = false
		out.Early = append(out.Early, msg)
	}
	if l.ask || l.news(&say) {
		l.hear(&say)
		out.Early = append(out.Early, m.tell(l, &say))
	}
}

// tell returns a message without entries, which says that the neighbour was sent all up to next.
func (m *Machine) tell(l *link, say *body) replication.Outgoing {
	msg := m.message(l.to, say)
	msg.Message.Prev = m.log.mark(l.next)
	return msg
}

// news says whether the neighbour must hear this even without new entries.
func (l *link) news(say *body) bool {
	if l.syncs() {
		return say.commit > l.told.commit
	}
	return say.saved > l.told.saved || say.rounds != l.told.rounds
}

// hear notes what the neighbour is told.
func (l *link) hear(say *body) {
	saved := max(l.told.saved, say.saved) // more may have been announced for when a save ends
	l.told, l.ask = *say, false
	l.told.saved = saved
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

// owes says whether the neighbour is expected to give a sign.
func (l *link) owes(commit uint64) bool {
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
	l.quiet = max(0, l.quiet-1)
	switch owes := l.owes(commit); {
	case !owes && l.begun:
		l.ticks, l.silent = 0, 0
		return false
	case !owes:
		l.silent = 0
	case l.silent == 0:
		l.silent = now
	}
	if l.ticks++; l.ticks < probeTicks {
		return false
	}
	l.ticks, l.ask, l.invited = 0, true, false
	return true
}

// snapshotSent notes how the transfer of a snapshot ended. If it failed, the next hello begins
// another.
func (m *Machine) snapshotSent(n replication.SnapshotSent) {
	for i := range m.place.links {
		if l := &m.place.links[i]; l.to.Replica == n.To && l.sending {
			l.sending = false
			if n.OK {
				l.quiet = patience
			}
		}
	}
}

// tick repeats what got lost.
func (m *Machine) tick() {
	p := &m.place
	m.pending = m.pending || m.hangs() != 0 // so that the host shows it
	if !p.active || !p.saved {
		return
	}
	if p.asked != 0 {
		p.hello, m.pending = true, true
	}
	for i := range p.links {
		m.pending = p.links[i].tick(m.now, m.commit) || m.pending
	}
	if own, echo := p.ownRound(); own != nil && *own > echo && m.now.Sub(*own) >= probeTicks*m.opts.Tick {
		p.another = true
		m.beginRound()
	}
}

// rests says whether nothing is under way that a tick would repeat.
func (p *place) rests(commit uint64) bool {
	own, echo := p.ownRound()
	return p.saved && p.asked == 0 && (own == nil || *own <= echo) &&
		!slices.ContainsFunc(p.links, func(l link) bool { return !l.begun || l.owes(commit) })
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
	if since := m.hangs(); since != 0 {
		return m.opts.Replica, since
	}
	if !p.active {
		return 0, 0
	}
	if len(p.links) > 0 && !p.links[0].syncs() && p.links[0].silent != 0 {
		return p.links[0].to.Replica, p.links[0].silent
	}
	if p.asked != 0 {
		return p.before.Replica, p.asked
	}
	return 0, 0
}
