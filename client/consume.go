package client

import (
	"context"
	"errors"
	"slices"
	"strings"
)

// ConsumeOptions are the settings of [Events.ConsumeWith].
type ConsumeOptions struct {
	// Limit is the maximum number of events in a batch. 0 means 1.
	Limit int
	// OnError, if set, is called for each batch that fails, on the consuming goroutine. It is not
	// called for conflicts, or for events that another member has settled.
	OnError func(ConsumeFailure)
}

// ConsumeFailure describes a batch whose transaction failed.
type ConsumeFailure struct {
	Err    error    // the error of the function or of the commit
	Events []*Event // the batch
	// Nacked reports that the batch was a single event, which is now nacked with Err. Otherwise
	// Consume retries the events, and the failure does not count against them.
	Nacked bool
}

// Consume calls f with batches of up to limit events from a subscription, until ctx ends, and then
// returns nil. It returns an error if the subscription ends first.
//
// Consume acks the events in the transaction that it passes to f. The effects of f on its Tx
// therefore happen exactly once for each event, and all its other effects at least once: f may run
// several times for the same events. A retry omits the events that another member has settled in
// the meantime.
//
// If f returns an error, or the cluster rejects the transaction, Consume bisects the batch and
// calls f with each half. It nacks only an event that fails alone. That event is redelivered after
// a delay, or moves to the dead-letter queue if it has failed too often.
//
// A transient error of the cluster, such as a range without a quorum or a full disk, does not count
// as a failure of an event. Consume keeps the batch and retries it until ctx ends. Options.Timeout
// limits each call to the cluster, and does not limit f. If f sets a timeout of its own, a call
// that starts after it has expired counts as an error of f. A call that times out while it waits
// for the cluster counts as a transient error.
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
	batches [][]*Event // a stack of the events that were taken and are not settled yet
	retries int        // number of consecutive transient errors
}

// push makes events the next batch.
func (k *consumer) push(events []*Event) {
	if len(events) > 0 {
		k.batches = append(k.batches, events)
	}
}

// bisect makes the halves of events the next batches, in their order.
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
	// Extend the ack deadlines of the queued batches, and of this one, so that they do not expire
	// while the transaction runs or is retried.
	waiting, _ := k.s.stillHeld(slices.Concat(k.batches...))
	stop := k.s.keepExtending(append(waiting, events...))
	defer stop()

	returned := false
	defer func() {
		if !returned {
			_ = k.fail(events, errPanicked) // if the subscription has ended, the next call reports that
		}
	}()
	var own, readErr error
	_, err = k.c.update(ctx, func(tx *Tx) error {
		if own = tx.Ack(k.s, events...); own == nil {
			own = k.f(tx, slices.Clone(events))
		}
		if readErr = tx.readErr; own != nil {
			// Hide f's error from update. If it were a conflict of some other call that f made,
			// update would retry it without a time limit.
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
	case own == nil && errors.As(err, &rejection) && rejection.Refused != nil && rejection.Refused.Call == 0:
		// The cluster names only the first ack that it rejects, and the others may be stale too.
		k.bisect(k.dropSettled(ctx, events, rejection.Refused.Event))
		return nil
	case own == nil && rejectedFor(err) == "quota_exceeded" && len(events) > 1:
		return k.fail(events, err) // a smaller batch may fit
	case own == nil && outage(err), own != nil && (outage(readErr) || clusterDown(own)):
		// Check readErr too, because f may have replaced the read's error with its own.
		if errors.Is(readErr, context.DeadlineExceeded) || errors.Is(own, context.DeadlineExceeded) {
			k.bisect(events) // the batch may be too large for the timeout
		} else {
			k.push(events)
		}
		k.report(ConsumeFailure{Err: err, Events: events})
		k.retries++
		_ = sleep(ctx, k.c.opts.pause(k.retries-1), nil) // the caller checks ctx
		return nil
	}
	return k.fail(events, err)
}

var (
	errPanicked       = errors.New("the function passed to Consume panicked")
	errFunctionFailed = errors.New("the function passed to Consume failed")
)

// outage reports whether err is due to the state of the cluster and not to the events of a batch.
func outage(err error) bool {
	var e *Error
	if !errors.As(err, &e) || e == nil || neverStarted(e) {
		return false
	}
	switch rejectedFor(e) {
	case ReasonUnknownOutcome, ReasonDiskFull, "quota_exceeded", "rate_limited":
		return true
	case ReasonUnauthenticated:
		return true // the client logs in again, or else the subscription ends too
	}
	return transient(e)
}

// clusterDown reports whether a call that the function made outside its transaction failed because
// of an outage. Quota and authentication errors of such a call do not count as an outage, because
// they do not indicate that a retry could succeed.
func clusterDown(err error) bool {
	reason := rejectedFor(err)
	return outage(err) && reason != "quota_exceeded" && reason != ReasonUnauthenticated
}

// rejectedFor returns the reason of an error, or that of the event for which a commit was rejected.
func rejectedFor(err error) Reason {
	var e *Error
	if errors.As(err, &e) && e.Refused != nil {
		return e.Refused.Reason
	}
	return ReasonOf(err)
}

// fail nacks a single event that failed with err, and bisects a larger batch.
func (k *consumer) fail(events []*Event, err error) error {
	if len(events) > 1 {
		k.bisect(events)
	} else if err := k.s.Nack(NackOptions{Error: strings.ToValidUTF8(err.Error(), "\uFFFD")}, events...); err != nil {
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

// dropSettled releases the event whose ack was rejected, and returns the events to retry. When
// another member takes over events, it acks consecutive runs of them, so dropSettled also releases
// the following events as long as the group has acked them. One lookup is cheaper than another call
// of the function.
func (k *consumer) dropSettled(ctx context.Context, events []*Event, rejected int) []*Event {
	settled := map[*Event]bool{}
	for i := range events {
		e := events[(rejected+i)%len(events)]
		if i > 0 && !k.acked(ctx, e) {
			break
		}
		settled[e] = true
		k.s.release(false, e)
	}
	return slices.DeleteFunc(slices.Clone(events), func(e *Event) bool { return settled[e] })
}

// acked reports whether the group is known to have acked an event.
func (k *consumer) acked(ctx context.Context, e *Event) bool {
	if e.Replayed {
		return false // the group had settled it before this delivery
	}
	_, groups, _ := k.c.Events.Get(ctx, e.Topic, EventRef{Partition: e.Partition, Handle: e.Position})
	return slices.ContainsFunc(groups, func(g EventGroup) bool { return g.Group == e.group && g.State == "acked" })
}

// stillHeld returns those events that the application has not settled, and that were not delivered
// again after a missed deadline. It returns an error if the subscription has ended.
func (s *Subscription) stillHeld(events []*Event) ([]*Event, error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.DeleteFunc(slices.Clone(events), func(e *Event) bool {
		d := s.inbox.held[e.id()]
		return d == nil || &d.event != e
	}), s.endedErr()
}

// keepUnfinished stores batches for the next call of Consume. Their ack deadlines are not extended
// meanwhile, so the events are redelivered if there is no such call.
func (s *Subscription) keepUnfinished(batches [][]*Event) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.unfinished = append(s.unfinished, batches...)
}

// takeUnfinished returns the batches that keepUnfinished has stored.
func (s *Subscription) takeUnfinished() (batches [][]*Event) {
	s.mu.Lock()
	defer s.mu.Unlock()
	batches, s.unfinished = s.unfinished, nil
	return batches
}
