package client

import (
	"fmt"
	"time"

	"github.com/almanacdb/almanac/client/internal/steps"
	"github.com/almanacdb/almanac/client/internal/values"
	"github.com/almanacdb/almanac/client/internal/workflow"
	"github.com/almanacdb/almanac/internal/core/history"
)

// ErrSuspended matches the error that [Middleware] gets whenever a workflow must wait.
var ErrSuspended = steps.ErrSuspended

// Sleep pauses the workflow. Its end is fixed when the workflow first reaches it, so a deploy does
// not move it. The only error is [ErrCancelled].
func (f *Flow) Sleep(name string, d time.Duration) error {
	until := func(now time.Time) time.Time { return now.Add(d) }
	return f.await(&workflow.Call{Kind: history.KindSleep, Name: name, Until: until})
}

// SleepUntil is like [Flow.Sleep], but ends at a time of the cluster's clock.
func (f *Flow) SleepUntil(name string, t time.Time) error {
	until := func(time.Time) time.Time { return t }
	return f.await(&workflow.Call{Kind: history.KindSleep, Name: name, Until: until})
}

// Signal is a message to a workflow; see [Handle.SendSignal].
type Signal[T any] struct {
	Name  string
	Value T // the zero value if the signal has none
}

// Receive returns the oldest unread signal with one of the names, and waits if there is none. If
// the timeout passes first, `received` is false. A timeout of 0 means none, and a negative one has
// already passed. For signals with different types, use [encoding/json.RawMessage].
//
// The error is [ErrCancelled], or has ReasonInvalid if the value is not a T. Such a signal counts
// as received, so the workflow can skip it. If a T could hold the value only with a loss, as [Task]
// describes, the attempt fails instead, until a deploy accepts that value.
func Receive[T any](flow *Flow, timeout time.Duration, names ...string) (signal Signal[T], received bool, err error) {
	call := &workflow.Call{Kind: history.KindReceive, Signals: names}
	if timeout != 0 {
		call.Until = func(now time.Time) time.Time { return now.Add(timeout) }
	}
	if err := flow.await(call); err != nil || call.Outcome.Signal == nil {
		return signal, false, err
	}
	signal.Name = call.Outcome.Name
	what := fmt.Sprintf("the value of signal %q", signal.Name)
	decoding := flow.attempt.DecodingOf[T](call.Value)
	if string(call.Value) == "null" { // A signal without a value yields the zero value, even of a number.
		decoding = values.Lenient
	}
	signal.Value, err = decodeValue[T](decoding, what, call.Value)
	if err == nil {
		return signal, true, nil
	}
	// A value that only fits with a loss may be meant for this workflow, which must not skip it.
	if _, lenientErr := decodeValue[T](values.Lenient, what, call.Value); lenientErr == nil {
		return signal, true, flow.attempt.Halt(workflow.ValueMismatch(err))
	}
	return signal, true, err
}
