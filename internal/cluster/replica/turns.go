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

// Reservation gives a transaction the turn on keys of the range, or takes it back.
type Reservation struct {
	Request wire.Reservation
	Until   clock.Mono  // ends the wait; 0 means never
	Done    func(error) // on the worker, must not block
}

// Reject implements Item.
func (t *Reservation) Reject(why error) { t.Done(why) }

// Deadline implements Item.
func (t *Reservation) Deadline() clock.Mono { return t.Until }

func (t *Reservation) deliver(r *Replica, now clock.Mono) {
	o := r.ordering(t)
	if o == nil {
		return
	}
	for _, s := range t.Request.Spans {
		if !r.state.Descriptor.Span.Contains(s) {
			t.Reject(fault.New(fault.WrongRange, "range %d does not hold all these keys", r.id).OnRange(r.id))
			return
		}
	}
	if len(t.Request.Spans) == 0 {
		o.turns.End(now, t.Request.First)
		t.Done(nil)
	} else {
		o.turns.Take(now, reservation.Waiter{
			Reservation: reservation.Reservation(t.Request), Until: t.Until, Done: t.Done,
		})
	}
	o.unpark(now)
}

// endTurn lets others write the keys of a transaction that took effect in one command. Its client
// need not say so.
func (o *orderer) endTurn(now clock.Mono, p *Proposal) {
	if o.turns.Empty() {
		return
	}
	if h, err := command.DecodeHeader(p.Envelope); err == nil && h.Kind == command.KindUpdate {
		o.turns.Done(now, h.Request)
	}
}

// allow returns an error if another transaction has the turn on what a write changes.
func (o *orderer) allow(now clock.Mono, p *Proposal) error {
	if o.turns.Empty() || p.splits {
		return nil
	}
	h, err := command.DecodeHeader(p.Envelope)
	if err != nil {
		return err
	}
	_, writes, err := command.Touches(p.Envelope)
	if err != nil {
		return err
	}
	why := o.turns.Allow(now, h.Request, writes)
	if why != nil && p.prepares && o.outdated(p) {
		return nil
	}
	return why
}

// outdated says whether a part of a transaction rests on keys that have changed since its client
// read them. Such a part cannot wait for turns here, and need not: once it is refused for good, its
// client begins anew, and may ask for a turn itself.
func (o *orderer) outdated(p *Proposal) bool {
	c, err := command.Decode(p.Envelope)
	if err != nil {
		return false
	}
	part := c.Body.(*twophase.Prewrite)
	changed, err := (&mvcc.Update{Snapshot: part.Snapshot, Reads: part.Reads}).Outdated(o.r.opts.Engine)
	return err == nil && changed
}
