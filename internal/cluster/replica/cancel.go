package replica

import (
	"fmt"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/plant"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// judgeCancels corrects the answers to cancels of events that were due (E8). An event that fell due
// in this term, and that this orderer has not handed out, is withdrawn: no member has it, and none
// will get it.
func (o *orderer) judgeCancels() {
	for _, c := range o.effects.Cancelled {
		for i := range c.Changes {
			e := &c.Changes[i]
			mayHaveIt := e.Position.DueMS <= o.beganMS ||
				o.events.HandedOut(c.Partition, e.Position) && !plant.On(plant.WithdrawnBlindly)
			if e.Result == timeline.ResultDelivered && !mayHaveIt {
				e.Result = timeline.ResultWithdrawn
			}
		}
	}
}

// cancelled tells the dispatcher which events that were due nobody gets any more.
func (o *orderer) cancelled() {
	for _, c := range o.effects.Cancelled {
		var due []base.Position
		for _, e := range c.Changes {
			// nobody had decided about its guard
			open := e.Result == timeline.ResultCancelled && e.Position.DueMS <= o.r.state.Clock.Millis()
			if e.Result == timeline.ResultDelivered || e.Result == timeline.ResultWithdrawn || open {
				due = append(due, e.Position)
			}
		}
		if err := o.events.Cancelled(o.r.opts.Engine, c.Partition, due); err != nil {
			o.r.fatal(fmt.Errorf("range %d cannot read the groups of partition %v: %w", o.r.id, c.Partition, err))
			return
		}
	}
}
