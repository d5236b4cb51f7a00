package timeline

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
)

// From KeyedIDLevel, a transaction can cancel a job and then publish another with the same name.
// The commit applies all cancels first, so only the prewrite needs to pair the two items.

// pairCancels finds the publishes whose name an earlier item of the transaction frees.
func (t *Preparation) pairCancels(_ *partition, items []Item, targets []target) error {
	var cancels map[jobName]*target
	for i := range items {
		own := &targets[i]
		switch {
		case own.name.id == "":
		case items[i].Cancel != nil:
			if !own.mutable && !items[i].IfUnfinished {
				own.event = base.Position{} // The cancel does nothing, and leaves the event to a replacement.
			}
			if own.event == (base.Position{}) {
				continue
			}
			if cancels == nil {
				cancels = make(map[jobName]*target)
			}
			cancels[own.name] = own
		case items[i].Publish != nil && cancels[own.name] != nil:
			*own = target{name: own.name, lockKeys: own.lockKeys, afterCancel: cancels[own.name]}
		}
	}
	return nil
}

// assumeCancelled lets a dry run treat the name of a cancel's target as free. It returns a
// rejection if that job is a started workflow, which keeps its name until it has cleaned up. A
// finished job keeps its name too.
func (a *publisher) assumeCancelled(cancel *target) (*fault.Error, error) {
	if !cancel.freesID && !a.taken[cancel.name].cancelled {
		return nil, nil
	}
	if cancel.workflow {
		asked, err := a.askToCancel(cancel.event)
		if err != nil {
			return nil, err
		}
		if asked {
			return cancellingWorkflow(cancel.name.id), nil
		}
	}
	a.taken[cancel.name] = takenID{cancelled: true}
	return nil, nil
}
