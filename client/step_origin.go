package client

import (
	"context"
	"sync"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

type originKey struct{}

// stepOrigin is one run of a step's function. The jobs that it enqueues get seeds, by which the
// cluster recognizes a later run, and so does not revive a job that was cancelled in between.
type stepOrigin struct {
	key       string   // the step's idempotency key
	enqueued  sync.Map // the message IDs that this run has enqueued
	cancelled sync.Map // the message IDs that this run has cancelled
}

func withOrigin(ctx context.Context, stepKey string) context.Context {
	return context.WithValue(ctx, originKey{}, &stepOrigin{key: stepKey})
}

// noteCancels records the cancels of the step that ctx belongs to, if any. It marks those that take
// back an enqueue of this run, which the step's retry must be able to repeat.
func noteCancels(ctx context.Context, refs ...*almanacv1.EventRef) {
	origin, ok := ctx.Value(originKey{}).(*stepOrigin)
	if !ok {
		return
	}
	for _, ref := range refs {
		origin.cancelled.Store(ref.MessageId, true)
		_, ref.UndoesEnqueue = origin.enqueued.Load(ref.MessageId)
	}
}

// seedFromStep seeds an event if ctx belongs to a step. It skips an ID that the step has cancelled.
// A repeated run cancels the job of the earlier one, so its enqueue must not count as a repetition.
func seedFromStep(ctx context.Context, e *NewEvent) {
	origin, ok := ctx.Value(originKey{}).(*stepOrigin)
	if !ok {
		return
	}
	origin.enqueued.Store(e.MessageID, true)
	if _, cancelled := origin.cancelled.Load(e.MessageID); !cancelled {
		addSeed(e, origin.key)
	}
}
