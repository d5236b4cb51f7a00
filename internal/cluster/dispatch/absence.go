package dispatch

import (
	"cmp"
	"slices"

	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/membertime"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// An event that an application has taken stays with its member until the ack deadline, unless the
// member gives it back or is known to have left (E13). This file handles members that are silent.

// Detach ends a session whose member is expected to open another, so the session becomes absent.
// The arguments are as for Close.
func (d *Dispatcher) Detach(now clock.Mono, id SessionID, returned []wire.Numbers, taken uint64) {
	s := d.session(id)
	i := slices.IndexFunc(d.absent, func(o *session) bool { return o.id == id })
	if s == nil && i >= 0 {
		d.absent[i].giveBackWithheld(returned) // The session has expired before this message arrived.
	}
	if s == nil || s.member.ID == 0 {
		d.Close(id, returned, taken)
		return
	}
	s.giveBack(returned)
	s.giveBackWithheld(returned)
	d.take(now, s, taken, nil)
	d.recordAll(s)
	s.lastSeen = now
	s.become(sessionAbsent)
	if s.unsettled == 0 {
		d.drop(s, 0)
	}
}

// giveBackWithheld is like giveBack, for deliveries that a gateway has reported as taken by polls,
// but has withheld because it saw no response to that report.
func (s *session) giveBackWithheld(returned []wire.Numbers) {
	if !s.member.Polls() {
		return
	}
	// The deliveries of earlier sessions are in other states, and their numbers mean nothing.
	taken := slices.DeleteFunc(s.held(), func(del *delivery) bool { return del.state != deliveryTaken })
	slices.SortFunc(taken, func(a, b *delivery) int { return cmp.Compare(a.number, b.number) })
	giveBackFrom(s, &taken, returned)
}

// expireAbsent abandons the sessions that have been absent for Options.SessionTimeout, and closes
// those that have no deliveries left.
func (d *Dispatcher) expireAbsent(now clock.Mono) {
	for _, s := range slices.Clone(d.absent) {
		if s.unsettled == 0 {
			d.drop(s, 0)
		} else if s.state == sessionAbsent && s.lastSeen.Add(d.opts.SessionTimeout) <= now {
			d.abandon(now, s)
		}
	}
}

// abandon gives up waiting for the member of a session to claim its deliveries. The member keeps
// those that it may be processing, unless it cannot outlive its gateway.
func (d *Dispatcher) abandon(now clock.Mono, s *session) {
	s.become(sessionAbandoned)
	if s.member.Kind == timeline.BoundMember {
		d.drop(s, s.taken)
		return
	}
	for _, del := range s.held() {
		switch {
		case del.timed():
			d.ensureRecorded(del)
		case s.presumesTaken(del):
			del.become(deliveryPresumed)
			d.startDeadline(now, del)
			d.ensureRecorded(del)
		default:
			d.lost(del.item, false)
		}
	}
}

// presumesTaken reports whether an abandoned session keeps a delivery that it has not reported as
// taken.
func (s *session) presumesTaken(del *delivery) bool {
	if s.member.Polls() {
		// A poll gets a delivery only after the leader knows that, but an earlier leader may not
		// have recorded it.
		return s.id == SessionID{}
	}
	// A stream's reports lag, and a second delivery would break the group's order or its limits.
	l := del.item.owner
	return l.slotsPerKey() > 0 || l.limited() || del.item.exclusive
}

// memberMissing reports whether a stream's client is out of reach. If it misses an ack deadline,
// that says nothing about the job.
func (s *session) memberMissing(now clock.Mono) bool {
	gatewaySilent := now.Sub(s.lastSeen) > membertime.Contact // A short deadline ends before the session.
	disconnected := !s.open() || s.state == sessionSuperseded
	return s.member.Roams() && (disconnected || s.clientSilent || gatewaySilent)
}
