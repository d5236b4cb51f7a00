package replica

import (
	"github.com/almanacdb/almanac/internal/cluster/reservation"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/twophase"
)

// Reservation reserves keys of the range for a transaction, which blocks other writers of those
// keys (see package reservation). A request without spans releases the transaction's reservations.
type Reservation struct {
	Request wire.Reservation
	Until   clock.Mono  // deadline; 0 means none
	Done    func(error) // called on the worker; must not block
}

// Reject implements Item.
func (t *Reservation) Reject(cause error) { t.Done(cause) }

// Deadline implements Item.
func (t *Reservation) Deadline() clock.Mono { return t.Until }

func (t *Reservation) deliver(r *Replica, now clock.Mono) {
	l := r.leaderFor(t)
	if l == nil {
		return
	}
	for _, s := range t.Request.Spans {
		if !r.state.Descriptor.Span.Contains(s) {
			t.Reject(fault.New(fault.WrongRange, "range %d does not contain all of the keys to reserve",
				r.id).OnRange(r.id))
			return
		}
	}
	if len(t.Request.Spans) == 0 {
		l.reservations.End(now, t.Request.First)
		t.Done(nil)
	} else {
		l.reservations.Take(now, reservation.Waiter{
			Reservation: reservation.Reservation(t.Request), Until: t.Until, Done: t.Done,
		})
	}
	l.resumeLockWaiters(now)
}

// releaseReservation releases the key reservations of a transaction that has just committed in one
// phase. This saves the client a separate request to release them.
func (l *leaderState) releaseReservation(now clock.Mono, p *Proposal) {
	if l.reservations.Empty() {
		return
	}
	if h, err := command.DecodeHeader(p.Envelope); err == nil && h.Kind == command.KindUpdate {
		l.reservations.Done(now, h.Request)
	}
}

// checkReservations returns an error if another transaction has reserved a key that p writes.
func (l *leaderState) checkReservations(now clock.Mono, p *Proposal) error {
	if l.reservations.Empty() || p.isSplit {
		return nil
	}
	h, err := command.DecodeHeader(p.Envelope)
	if err != nil || h.Kind == command.KindLeases || h.Kind == command.KindEndLeases {
		return err
	}
	_, writes, err := command.Touches(p.Envelope)
	if err != nil {
		return err
	}
	cause := l.reservations.Allow(now, h.Request, writes)
	if cause != nil && p.isPrewrite && l.readSetChanged(p) {
		return nil
	}
	return cause
}

// readSetChanged reports whether the prewrite p is certain to fail, because a key that its
// transaction read has changed since. The leader does not make such a prewrite wait for keys that
// other transactions have reserved. Once it has failed, the client restarts the transaction and can
// reserve the keys itself.
func (l *leaderState) readSetChanged(p *Proposal) bool {
	c, err := command.Decode(p.Envelope)
	if err != nil {
		return false
	}
	part := c.Body.(*twophase.Prewrite)
	changed, err := (&mvcc.Update{Snapshot: part.Snapshot, Reads: part.Reads}).Outdated(l.r.opts.Engine)
	return err == nil && changed
}
