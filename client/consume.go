package client

import (
	"context"
	"errors"
	"slices"
	"strings"
	"sync/atomic"

	"github.com/almanacdb/almanac/client/internal/holds"
	"github.com/almanacdb/almanac/client/internal/retry"
	"github.com/almanacdb/almanac/client/internal/rpcerr"
)

// ConsumeOptions are the settings of [Events.ConsumeWith].
type ConsumeOptions struct {
	// Limit is the maximum number of events in a batch. 0 means 1.
	Limit int
	// OnError is an optional callback that is called for each failed batch. It runs on the
	// goroutine that called ConsumeWith. It is not called for transaction conflicts, or for events
	// that another group member has acked or dead-lettered.
	OnError func(ConsumeFailure)
}

// ConsumeFailure describes a batch whose transaction failed.
type ConsumeFailure struct {
	Err    error    // the error from the application's function, or from the commit
	Events []*Event // the events of the failed batch
	// Nacked reports whether Consume has nacked the event with Err. That happens only to a batch
	// with a single event. If Nacked is false, Consume retries the events without increasing their
	// failure counts.
	Nacked bool
}

// Consume receives events from a subscription and calls f with them, in batches of at most limit
// events. It returns nil when ctx ends, and an error if the subscription ends first.
//
// Consume acks the events in the transaction that it passes to f. The changes that f makes through
// the Tx therefore happen exactly once for each event. Any other side effects happen at least once,
// because f may run several times for the same events. A retry omits the events that another group
// member has acked or dead-lettered in the meantime.
//
// If f returns an error, or the cluster rejects the transaction, Consume bisects the batch and
// calls f with each half. It nacks an event only when a batch of just that event fails. The event
// is then redelivered after its backoff or the delay of [Retry], or moves to the dead-letter queue
// if it has failed too often.
//
// A transient error of the cluster, such as a range without a quorum or a full disk, does not count
// as a failure of an event. Consume keeps the batch and retries it until ctx ends. If the range of
// one of its events does not respond for up to 20 s, Consume gives the batch back instead, and
// continues with the events of other ranges. It never calls f after the confirmed ack deadline. To
// stop a call that is already running, use [Subscription.Hold] in f.
//
// Options.Timeout limits each call to the cluster, and does not limit f. If f sets a timeout of its
// own, there are two cases:
//   - A call starts after the timeout has expired. That counts as an error of f.
//   - A call times out while it waits for the cluster. That counts as a transient error.
//
// A panic in f propagates to the caller, and counts as an error of f. If the caller recovers, the
// next call of Consume continues with the halves of the batch.
//
// Use [Events.ConsumeWith] to log or count these errors.
func (e *Events) Consume(ctx context.Context, s *Subscription, limit int, f func(*Tx, []*Event) error) error {
	return e.ConsumeWith(ctx, s, ConsumeOptions{Limit: limit}, f)
}

// ConsumeWith is [Events.Consume] with options.
func (e *Events) ConsumeWith(
	ctx context.Context, s *Subscription, o ConsumeOptions, f func(*Tx, []*Event) error,
) error {
	k := &consumer{c: e.c, s: s, f: f, onError: o.OnError, batches: s.takeUnfinished()}
	defer func() { s.keepUnfinished(k.batches) }()
	for ctx.Err() == nil {
		var err error
		if len(k.batches) > 0 {
			err = k.step(ctx)
		} else {
			var events []*Event
			events, err = s.NextBatch(ctx, o.Limit)
			k.push(events)
		}
		if err != nil && ctx.Err() == nil {
			return err
		}
	}
	return nil // unfinished events return to the group when the subscription is closed
}

// consumer is the state of one call of Consume.
type consumer struct {
	c       *Client
	s       *Subscription
	f       func(*Tx, []*Event) error
	onError func(ConsumeFailure)
	batches [][]*Event // stack of received batches that are not acked or nacked yet
	retries int        // number of consecutive transient errors
}

// push queues the given events as the batch to process next.
func (k *consumer) push(events []*Event) {
	if len(events) > 0 {
		k.batches = append(k.batches, events)
	}
}

// bisect splits events in two and queues both halves, so that the first half runs next.
func (k *consumer) bisect(events []*Event) {
	k.push(events[len(events)/2:])
	k.push(events[:len(events)/2])
}

// step runs one transaction for the next batch. It returns an error if Consume cannot continue.
func (k *consumer) step(ctx context.Context) error {
	last := len(k.batches) - 1
	events, err := k.s.stillHeld(k.batches[last])
	if k.batches = k.batches[:last]; err != nil || len(events) == 0 {
		return err
	}
	// Keep extending the ack deadlines of this batch and of the queued batches, so that no deadline
	// expires while the transaction runs or is retried.
	waiting, _ := k.s.stillHeld(slices.Concat(k.batches...))
	attempt, giveUp := context.WithCancel(ctx)
	defer giveUp()
	var committing atomic.Bool // The range may be back before f returns.
	defer k.s.hold(append(waiting, events...), &holds.Holder{Unreachable: func() {
		if committing.Load() {
			giveUp()
		}
	}})()

	returned := false
	defer func() {
		if !returned {
			// The error can be ignored: if the subscription has ended, the next call of Consume
			// reports it.
			_ = k.fail(events, errPanicked)
		}
	}()
	var own, readErr error
	_, err = k.c.updateForJob(attempt, func(tx *Tx) error {
		if k.s.mayHaveLost(events) {
			giveUp()
			return attempt.Err()
		}
		committing.Store(false)
		defer committing.Store(true)
		if own = tx.Ack(k.s, events...); own == nil {
			own = k.f(tx, slices.Clone(events))
		}
		if readErr = tx.readErr; own != nil {
			// Return a placeholder instead of f's error. That error could be a conflict from a call
			// that f made outside this transaction. The retry loop would mistake it for a conflict
			// of this transaction, and would retry f without a time limit.
			return errFunctionFailed
		}
		return nil
	})
	if returned = true; err == errFunctionFailed {
		err = own
	}

	var rejection *Error
	switch {
	case err == nil:
		k.retries = 0
		return nil
	case ctx.Err() != nil:
		k.push(events)
		return nil
	case attempt.Err() != nil:
		k.push(events)
		k.giveBack()
		return nil
	case own == nil && errors.As(err, &rejection) && rejection.Refused != nil && rejection.Refused.Call == 0:
		// The cluster rejected the ack of one event. It reports only the first rejection in a
		// transaction, so more acks in this batch might be rejected. Drop that event, and retry the
		// remaining events in two halves.
		k.bisect(k.dropSettled(ctx, events, rejection.Refused.Event))
		return nil
	case own == nil && rpcerr.RejectedFor(err) == "quota_exceeded" && len(events) > 1:
		return k.fail(events, err) // split the batch, because a smaller one might fit within the quota
	case own == nil && retry.Outage(err), own != nil && (retry.Outage(readErr) || retry.ClusterDown(own)):
		// Check both errors for a timeout. After a read timed out (readErr), the application's
		// function might have returned a different error (own).
		if errors.Is(readErr, context.DeadlineExceeded) || errors.Is(own, context.DeadlineExceeded) {
			k.bisect(events) // the batch may be too large for the timeout
		} else {
			k.push(events)
		}
		k.report(ConsumeFailure{Err: err, Events: events})
		k.retries++
		_ = k.c.pool.Pause(ctx, k.retries-1, nil) // the caller checks ctx
		return nil
	}
	return k.fail(events, err)
}

// giveBack returns all events to the group, because the range of one is unavailable. Those of the
// other ranges come back at once. A batch that has committed after all stays acked.
func (k *consumer) giveBack() {
	// Both calls fail only if the subscription has ended, which the next batch reports.
	events, _ := k.s.stillHeld(slices.Concat(k.batches...))
	_ = k.s.Nack(NackOptions{Snooze: true}, events...)
	k.batches = nil
	k.s.mu.Lock()
	k.s.prefetch.returnQueued()
	k.s.mu.Unlock()
	k.report(ConsumeFailure{Events: events, Err: &Error{
		Reason: ReasonUnavailable, Message: "the range of an event does not respond, so the batch returns to its group",
	}})
}

var (
	errPanicked       = errors.New("the function passed to Consume panicked")
	errFunctionFailed = errors.New("the function passed to Consume failed")
)

// fail handles a batch that failed with err. If the batch has a single event, fail nacks it.
// Otherwise it splits the batch in half, to retry each half.
func (k *consumer) fail(events []*Event, err error) error {
	nack := NackOptions{Error: strings.ToValidUTF8(err.Error(), "\uFFFD"), Delay: retryDelay(err)}
	if len(events) > 1 {
		k.bisect(events)
	} else if err := k.s.Nack(nack, events...); err != nil {
		return err
	}
	k.report(ConsumeFailure{Err: err, Events: events, Nacked: len(events) == 1})
	return nil
}

func (k *consumer) report(f ConsumeFailure) {
	if k.onError != nil {
		f.Events = slices.Clone(f.Events)
		k.onError(f)
	}
}

// dropSettled is called when the cluster has rejected the ack of one event in a batch. It removes
// that event from the batch and from the subscription's inbox, and returns the events to retry.
//
// Usually another group member has taken over that event, and has acked the next few events too.
// dropSettled therefore also removes the following events, up to the first one that is still
// unacked. Looking them up is cheaper than running the application's function again.
func (k *consumer) dropSettled(ctx context.Context, events []*Event, rejected int) []*Event {
	settled := map[*Event]bool{}
	for i := range events {
		e := events[(rejected+i)%len(events)]
		if i > 0 && !k.acked(ctx, e) {
			break
		}
		settled[e] = true
		if k.s.release(false, e); i > 0 {
			_ = k.s.Ack(e) // the event may have been cancelled, and would otherwise block its key
		}
	}
	return slices.DeleteFunc(slices.Clone(events), func(e *Event) bool { return settled[e] })
}

// acked reports whether the group is known to have acked an event.
func (k *consumer) acked(ctx context.Context, e *Event) bool {
	if e.Replayed {
		return false // the group may have acked the event before the replay, so a stored ack proves nothing
	}
	_, groups, _ := k.c.Events.Get(ctx, e.Topic, EventRef{Partition: e.Partition, Handle: e.Position})
	return slices.ContainsFunc(groups, func(g EventGroup) bool { return g.Group == e.group && g.State == "acked" })
}
