package txn

import (
	"bytes"
	"context"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/router"
	"github.com/almanacdb/almanac/internal/statemachine/twophase"
)

// Reservation is a transaction's request for priority on a set of keys. It keeps a transaction from
// starving under contention: other writers of those keys wait until the transaction has finished.
type Reservation struct {
	// First is the request ID of the transaction's first attempt, and determines the transaction's
	// age. In a conflict, the older transaction has priority (wound-wait).
	//
	// Request is the request ID of the current attempt, which uses it to commit.
	First, Request base.RequestID
	Spans          []base.Span // the spans to reserve; no other transaction can then write them
	// Snapshot is the transaction's read timestamp, and Reads lists the spans that it has read so
	// far. Both are zero if the transaction has read nothing.
	Snapshot base.Timestamp
	Reads    []base.Span
}

// ReserveAndValidate blocks until all spans are reserved, and then returns a fresh snapshot
// timestamp. It fails with Conflict if any key that the transaction has read changed after
// reservation.Snapshot. The reservation expires after a few seconds.
func (t *Transactions) ReserveAndValidate(ctx context.Context, reservation *Reservation) (base.Timestamp, error) {
	ctx, cancel := t.router.WithTimeout(ctx)
	defer cancel()
	if err := t.Reserve(ctx, reservation); err != nil {
		return 0, err
	}
	at, err := t.router.FreshTimestamp(ctx)
	if err != nil {
		return at, err
	}
	if len(reservation.Reads) == 0 {
		return at, nil
	}
	// The transaction may move to the fresh snapshot only if its earlier reads hold there too.
	checked := make(chan error, 1)
	t.check(ctx, &twophase.Check{Reads: reservation.Reads, Snapshot: reservation.Snapshot, At: at},
		func(_ twophase.Response, err error) {
			checked <- err
		})
	select {
	case err := <-checked:
		return at, err
	case <-ctx.Done():
		return 0, fault.Wrap(fault.Deadline, ctx.Err(),
			"timed out while checking whether the keys that the transaction read have changed").
			WithRemedy("retry the transaction")
	}
}

// Reserve waits until the transaction has reserved all its spans.
func (t *Transactions) Reserve(ctx context.Context, reservation *Reservation) error {
	return t.awaitReservation(ctx, reservation, false)
}

// ReleaseReservation releases the reservations of a transaction.
func (t *Transactions) ReleaseReservation(ctx context.Context, reservation *Reservation) error {
	return t.awaitReservation(ctx, reservation, true)
}

// releaseInBackground is like ReleaseReservation, but does not wait. If its request is lost, the
// reservations expire.
func (t *Transactions) releaseInBackground(reservation *Reservation) {
	t.beginReservation(context.Background(), messageTimeout, reservation, true, func(error) {})
}

func (t *Transactions) awaitReservation(ctx context.Context, reservation *Reservation, release bool) error {
	ctx, cancel := t.router.WithTimeout(ctx)
	defer cancel()
	until, _ := ctx.Deadline()
	over := make(chan error, 1)
	t.beginReservation(ctx, time.Until(until), reservation, release, func(err error) { over <- err })
	select {
	case err := <-over:
		return err
	case <-ctx.Done():
		return reservationError(ctx)
	}
}

func reservationError(ctx context.Context) error {
	if ctx.Err() == context.Canceled {
		return fault.Wrap(fault.Cancelled, ctx.Err(), "the caller cancelled the request")
	}
	return fault.Wrap(fault.Deadline, ctx.Err(),
		"the leaders of the ranges that hold the transaction's keys did not respond in time").
		WithRemedy("retry the transaction")
}

// BeginReserve is the asynchronous form of Reserve. It passes the result to the callback `done`,
// exactly once. The callback must not block.
func (t *Transactions) BeginReserve(timeout time.Duration, reservation *Reservation, done func(error)) {
	t.beginReservation(context.Background(), timeout, reservation, false, done)
}

// beginReservation reserves or releases spans by contacting the leader of each affected range. It
// visits the ranges one at a time, always in key order.
func (t *Transactions) beginReservation(
	ctx context.Context, timeout time.Duration, reservation *Reservation, release bool, done func(error),
) {
	deadline := t.store.Clock().Mono().Add(timeout)
	var next func(left []base.Span)
	next = func(left []base.Span) {
		timeout := deadline.Sub(t.store.Clock().Mono())
		switch {
		case len(left) == 0:
			done(nil)
			return
		case timeout <= 0 || ctx.Err() != nil:
			done(reservationError(ctx))
			return
		}
		q := &reservationRequest{router: t.router, reservation: reservation, spans: left, release: release}
		q.Task = q
		q.Span = base.PointSpan(left[0].Start)
		q.Idempotent = true
		q.done = func(err error) {
			if err != nil {
				done(err)
				return
			}
			// Continue in the background, because this callback must not delay the replica's worker
			// goroutine.
			t.run.Background(func() { next(q.rest) })
		}
		t.router.Begin(ctx, max(timeout, router.MinAsyncTimeout), &q.Request)
	}
	next(base.Union(reservation.Spans))
}

// reservationRequest is a router request that reserves or releases spans in a single range. It goes
// to the range that contains the start of the first span.
type reservationRequest struct {
	router.Request
	router      *router.Router
	reservation *Reservation
	spans, rest []base.Span // spans: all spans left to process; rest: those after the current range
	release     bool
	done        func(error)
}

// Send implements router.Task.
func (r *reservationRequest) Send(q *router.Request) {
	m := wire.Reservation{First: r.reservation.First, Request: r.reservation.Request}
	// Each attempt divides the spans again, because the range may have split since the last one.
	m.Spans, r.rest = splitSpans(r.spans, q.Route().Desc.Span.End)
	if r.release {
		m.Spans = nil // a request without spans releases the reservation
	}
	r.router.Call(q, wire.MethodReservation, m.Append(nil), func(_ []byte, err error) { q.HandleResponse(err) })
}

// Done implements router.Task.
func (r *reservationRequest) Done(err error) { r.done(err) }

// splitSpans cuts a list of spans in two at the key `at`. The first result holds the parts before
// that key, and the second result holds the rest. An empty `at` counts as greater than all keys.
func splitSpans(spans []base.Span, at []byte) (below, from []base.Span) {
	for _, s := range spans {
		endsBelow := len(s.End) > 0 && bytes.Compare(s.End, at) <= 0
		switch {
		case len(at) == 0 || endsBelow:
			below = append(below, s)
		case bytes.Compare(s.Start, at) >= 0:
			from = append(from, s)
		default:
			below = append(below, base.Span{Start: s.Start, End: at})
			from = append(from, base.Span{Start: at, End: s.End})
		}
	}
	return below, from
}
