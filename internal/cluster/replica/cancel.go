package replica

import (
	"fmt"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// refineCancelResults corrects the results of cancelling events that were already due (E8). The log
// does not record deliveries, so the state machine must assume that every due event has been
// delivered.
//
// The leader knows more. If an event fell due during this leader's term, no other replica can have
// delivered it. If this leader has not delivered it either, no consumer will ever receive it, and
// the result becomes ResultWithdrawn.
func (l *leaderState) refineCancelResults() {
	for _, c := range l.effects.Cancelled {
		for i := range c.Changes {
			e := &c.Changes[i]
			maybeDelivered := e.Position.DueMS <= l.beganMS || l.events.MayHaveDelivered(c.Partition, e.Position)
			if e.Result == timeline.ResultDelivered && !maybeDelivered {
				e.Result = timeline.ResultWithdrawn
			}
		}
	}
}

// forwardCancels passes the due events that were just cancelled to the dispatcher, so that the
// dispatcher does not deliver them. It also passes the workflows that a cancel may have woken.
func (l *leaderState) forwardCancels() {
	for _, c := range l.effects.Cancelled {
		var due, woken []base.Position
		for _, e := range c.Changes {
			// ResultCancelled usually means that the event was not due yet. A due event can have
			// this result too, if it was still waiting for its delivery condition (guard) to be
			// evaluated.
			open := e.Result == timeline.ResultCancelled && e.Position.DueMS <= l.r.state.Clock.Millis()
			if e.Result == timeline.ResultDelivered || e.Result == timeline.ResultWithdrawn || open {
				due = append(due, e.Position)
			}
			if e.Result == timeline.ResultCancelling {
				woken = append(woken, e.Position)
			}
		}
		err := l.events.Cancelled(l.r.opts.Engine, c.Partition, due)
		if err == nil {
			err = l.events.Woken(l.r.opts.Engine, c.Partition, woken)
		}
		if err != nil {
			l.r.fatal(fmt.Errorf("range %d cannot read the groups of partition %v: %w", l.r.id, c.Partition, err))
			return
		}
	}
}
