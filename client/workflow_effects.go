package client

import (
	"context"
	"slices"

	"github.com/almanacdb/almanac/client/internal/workflow"
)

// checkEffect halts a workflow that has an effect outside its steps, because each replay would
// repeat it. The verb and the name describe the effect.
func checkEffect(ctx context.Context, verb, name string) error {
	if ctx.Value(stepKey{}) != nil { // This spares a step the cost of identifying its goroutine.
		return nil
	}
	if a := workflow.OfGoroutine(); a != nil {
		return a.RefuseEffect(verb, name)
	}
	// The function may have started this goroutine, unless a step has, with the flow's context.
	flow, inFlow := ctx.Value(flowKey{}).(*Flow)
	if inFlow && !flow.attempt.InStep() {
		return flow.attempt.RefuseEffect(verb, name)
	}
	return nil
}

// checkPublish is checkEffect for events. The topic drops the repetition of an event with an ID.
func checkPublish(ctx context.Context, topic string, events ...NewEvent) error {
	if !slices.ContainsFunc(events, func(e NewEvent) bool { return e.MessageID == "" }) {
		return nil
	}
	return checkEffect(ctx, "publishes to", topic)
}

func checkSignal(ctx context.Context, name string) error {
	return checkEffect(ctx, "sends the signal", name)
}
