package replica

import (
	"bytes"
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/cluster/reservation"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/command"
)

// maxParked is how many commands may be parked in a range. Others are refused as busy, and their
// routers try again after a pause.
const maxParked = 128

// fullPause is how long routers wait at least before they try a command again that found no place.
const fullPause = 2 * time.Millisecond

// parked is a command that met a lock of a transaction, or the turn of one. The orderer takes it up
// again when that transaction is over, the oldest command first. Then it is judged as if it had
// just come, so no safety rests on this.
//
// It holds nothing. Only a part of a transaction may belong to one with locks elsewhere, and then
// it waits for a younger transaction alone. So no two wait for each other.
type parked struct {
	*Proposal
	request base.RequestID
	writes  []base.Span
	since   clock.Mono
	why     *fault.Error // names the holder of the lock; nobody if it met a turn
}

// park keeps a command that was refused, and had no effect. If it does not wait here, park returns
// why.
func (o *orderer) park(now clock.Mono, p *Proposal, why *fault.Error) *fault.Error {
	h, err := command.DecodeHeader(p.Envelope)
	if err != nil || !waits(&h, why) {
		return why
	}
	if len(o.parked) >= maxParked {
		full := fault.New(fault.Busy, "%d writes wait for transactions in range %d, which is the most",
			maxParked, o.r.id).
			OnRange(o.r.id).WithRemedy("write these keys less often, or from fewer clients")
		full.RetryAfterMS = fullPause.Milliseconds()
		return full
	}
	_, writes, err := command.Touches(p.Envelope)
	if err != nil {
		return why
	}
	at := slices.IndexFunc(o.parked, func(w parked) bool { return reservation.Older(h.Request, w.request) })
	if at < 0 {
		at = len(o.parked)
	}
	o.parked = slices.Insert(o.parked, at, parked{p, h.Request, writes, now, why})
	return nil
}

// waits says whether a command that met a lock or a turn may wait for its end.
func waits(h *command.Header, why *fault.Error) bool {
	if why.Kind != fault.Locked {
		return false
	}
	switch holder := why.Holder; h.Kind {
	case command.KindTxn, command.KindUpdate:
		// else an earlier try of it has the lock
		return holder == nil || holder.Request != h.Request || h.Request == (base.RequestID{})
	case command.KindPrewrite:
		return holder != nil && reservation.Older(h.Request, holder.Request)
	}
	return false
}

// unpark takes up the commands that need not wait any more.
func (o *orderer) unpark(now clock.Mono) {
	if len(o.parked) == 0 {
		return
	}
	o.parked = slices.DeleteFunc(o.parked, func(w parked) bool {
		if holder := w.why.Holder; holder != nil {
			if o.r.book.Holds(holder.Attempt) {
				return false
			}
			o.r.opts.Observe.Unlocked(now.Sub(w.since))
		} else if o.turns.Allow(now, w.request, w.writes) != nil {
			return false
		}
		w.Envelope = bytes.Clone(w.Envelope) // followers may still be sent the entry that was refused
		w.savesBegun = o.r.savesBegun
		o.unstamped = append(o.unstamped, w.Proposal)
		return true
	})
}
