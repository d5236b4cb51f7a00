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

// Reservation asks that a transaction may go first.
type Reservation struct {
	// Request names the present attempt, which will commit with it. First names the first one, and
	// so says how old the transaction is.
	First, Request base.RequestID
	Spans          []base.Span // that only the transaction may write from now on
	// Snapshot and Reads are what it has read already; 0 and nil: nothing.
	Snapshot base.Timestamp
	Reads    []base.Span
}

// ReserveAndValidate waits until the transaction has the turn on all its spans, for some seconds.
// It returns a newer snapshot, or a Conflict if somebody has changed what was read.
func (t *Transactions) ReserveAndValidate(ctx context.Context, reservation *Reservation) (base.Timestamp, error) {
	ctx, cancel := t.router.Bound(ctx)
	defer cancel()
	if err := t.Reserve(ctx, reservation); err != nil {
		return 0, err
	}
	at, err := t.router.FreshTimestamp(ctx)
	if err != nil || len(reservation.Reads) == 0 {
		return at, err
	}
	checked := make(chan error, 1)
	t.check(&twophase.Check{Reads: reservation.Reads, Snapshot: reservation.Snapshot, At: at}, func(_ twophase.Response, err error) {
		checked <- err
	})
	select {
	case err := <-checked:
		return at, err
	case <-ctx.Done():
		return 0, fault.Wrap(fault.Deadline, ctx.Err(),
			"it could not be found out in time whether somebody changed what the transaction had read").
			WithRemedy("try it again")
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

func (t *Transactions) awaitReservation(ctx context.Context, reservation *Reservation, release bool) error {
	ctx, cancel := t.router.Bound(ctx)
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
		return fault.Wrap(fault.Cancelled, ctx.Err(), "the caller went away")
	}
	return fault.Wrap(fault.Deadline, ctx.Err(), "the leaders of the transaction's keys did not respond in time").
		WithRemedy("retry the transaction")
}

// BeginReserve is Reserve without waiting. It calls done once, on a goroutine that must not block.
func (t *Transactions) BeginReserve(timeout time.Duration, reservation *Reservation, done func(error)) {
	t.beginReservation(context.Background(), timeout, reservation, false, done)
}

// beginReservation reserves or releases spans at the leaders of their ranges, one range after another. All
// transactions use key order.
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
		q.Task, q.Span, q.Repeatable = q, base.PointSpan(left[0].Start), true
		q.done = func(err error) {
			if err != nil {
				done(err)
				return
			}
			t.run.Background(func() { next(q.rest) }) // this goroutine may be a worker's
		}
		t.router.Begin(ctx, max(timeout, router.ShortestBegun), &q.Request)
	}
	next(base.Union(reservation.Spans))
}

// reservationRequest reserves or releases those spans that are in the range of the first one.
type reservationRequest struct {
	router.Request
	router      *router.Router
	reservation *Reservation
	spans, rest []base.Span // rest is in later ranges
	release     bool
	done        func(error)
}

// Send implements router.Task.
func (r *reservationRequest) Send(q *router.Request) {
	m := wire.Reservation{First: r.reservation.First, Request: r.reservation.Request}
	if m.Spans, r.rest = splitSpans(r.spans, q.Route().Desc.Span.End); r.release {
		m.Spans = nil
	}
	r.router.Call(q, wire.MethodReservation, m.Append(nil), func(_ []byte, err error) { q.HandleResponse(err) })
}

// Done implements router.Task.
func (r *reservationRequest) Done(err error) { r.done(err) }

// splitSpans returns the parts of spans below a key and from it on. An empty key stands behind all others.
func splitSpans(spans []base.Span, at []byte) (below, from []base.Span) {
	for _, s := range spans {
		switch {
		case len(at) == 0 || len(s.End) > 0 && bytes.Compare(s.End, at) <= 0:
			below = append(below, s)
		case bytes.Compare(s.Start, at) >= 0:
			from = append(from, s)
		default:
			below, from = append(below, base.Span{Start: s.Start, End: at}), append(from,
				base.Span{Start: at, End: s.End})
		}
	}
	return below, from
}
