package workflow

import (
	"cmp"
	"slices"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/steps"
	"github.com/almanacdb/almanac/internal/core/history"
)

// wait ends a sleep or a receive, or suspends the job.
func (a *Attempt) wait(c *Call) error {
	until := c.began.Until
	// Only a read can prove that no signal came in time. It is cheaper than a suspension.
	if until > a.record.readMS && until <= a.record.now().UnixMilli() {
		if err := a.refresh(); err != nil {
			return err
		}
	}
	if a.cancelPending() {
		return a.storeCancel()
	}
	if outcome, found := a.findSignal(&c.began); found {
		return a.storeOutcome(outcome)
	}
	if until != 0 && until <= a.record.readMS {
		return a.storeOutcome(history.Outcome{Call: c.id(), End: until})
	}
	return a.suspend(until)
}

// findSignal returns the outcome of a receive's first unread signal that has come in time. A late
// signal does not end the search, because a relayed signal can be older than the one before it.
func (a *Attempt) findSignal(b *history.Began) (_ history.Outcome, found bool) {
	for i, signal := range a.record.signals {
		index := uint32(i)
		inTime := b.Until == 0 || signal.AtMs <= b.Until
		if inTime && slices.Contains(b.Names, signal.Name) && !a.replay.readSignals[index] {
			outcome := history.Outcome{Call: b.Call, Signal: new(index), Name: signal.Name, End: max(signal.AtMs, b.At)}
			return outcome, true
		}
	}
	return history.Outcome{}, false
}

// suspend returns the error that ends an attempt that can only wait. untilMS may be 0.
func (a *Attempt) suspend(untilMS int64, children ...*almanacv1.AwaitedChildren) error {
	if a.job.Stopping() {
		return cmp.Or(a.storeCalls(), ErrYield)
	}
	write := &almanacv1.RecordWrite{Action: almanacv1.RecordAction_RECORD_ACTION_SUSPEND}
	if err := a.storeCallsWith(write); err != nil {
		return err
	}
	write.Suspension = &almanacv1.WorkflowSuspension{
		Steps:      a.stepCount(),
		Signals:    uint32(len(a.record.signals)),
		Cancelling: a.record.cancelling,
		UntilMs:    untilMS,
		Children:   children,
	}
	return &steps.Suspension{Write: write}
}
