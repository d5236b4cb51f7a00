package replica

import (
	"fmt"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// refineCancelResults corrects the results of cancelling events that were already due (E8). The
// state machine reports all of them as delivered, because deliveries are not in the log. If an
// event fell due in this term and this leader has not delivered it, no group member has it or will
// get it, so the result becomes withdrawn.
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

// forwardCancels notifies the dispatcher of due events that were just cancelled, so that it does
// not deliver them.
func (l *leaderState) forwardCancels() {
	for _, c := range l.effects.Cancelled {
		var due []base.Position
		for _, e := range c.Changes {
			// An event that is due but whose guard is undecided is cancelled as if it were pending.
			open := e.Result == timeline.ResultCancelled && e.Position.DueMS <= l.r.state.Clock.Millis()
			if e.Result == timeline.ResultDelivered || e.Result == timeline.ResultWithdrawn || open {
				due = append(due, e.Position)
			}
		}
		if err := l.events.Cancelled(l.r.opts.Engine, c.Partition, due); err != nil {
			l.r.fatal(fmt.Errorf("range %d cannot read the groups of partition %v: %w", l.r.id, c.Partition, err))
			return
		}
	}
}
