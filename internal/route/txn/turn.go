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
func (t *Transactions) ReserveAndValidate(ctx context.Context, turn *Reservation) (base.Timestamp, error) {
	ctx, cancel := t.router.Bound(ctx)
	defer cancel()
	if err := t.Reserve(ctx, turn); err != nil {
		return 0, err
	}
	at, err := t.router.FreshTimestamp(ctx)
	if err != nil || len(turn.Reads) == 0 {
		return at, err
	}
	checked := make(chan error, 1)
	t.check(&twophase.Check{Reads: turn.Reads, Snapshot: turn.Snapshot, At: at}, func(_ twophase.Response, err error) {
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
func (t *Transactions) Reserve(ctx context.Context, turn *Reservation) error {
	return t.awaitTurn(ctx, turn, false)
}

// ReleaseReservation releases the reservations of a transaction.
func (t *Transactions) ReleaseReservation(ctx context.Context, turn *Reservation) error {
	return t.awaitTurn(ctx, turn, true)
}

func (t *Transactions) awaitTurn(ctx context.Context, turn *Reservation, release bool) error {
	ctx, cancel := t.router.Bound(ctx)
	defer cancel()
	until, _ := ctx.Deadline()
	over := make(chan error, 1)
	t.beginTurn(ctx, time.Until(until), turn, release, func(err error) { over <- err })
	select {
	case err := <-over:
		return err
	case <-ctx.Done():
		return unreserved(ctx)
	}
}

func unreserved(ctx context.Context) error {
	if ctx.Err() == context.Canceled {
		return fault.Wrap(fault.Cancelled, ctx.Err(), "the caller went away")
	}
	return fault.Wrap(fault.Deadline, ctx.Err(), "the leaders of the transaction's keys did not respond in time").
		WithRemedy("retry the transaction")
}

// BeginReserve is Reserve without waiting. It calls done once, on a goroutine that must not block.
func (t *Transactions) BeginReserve(timeout time.Duration, turn *Reservation, done func(error)) {
	t.beginTurn(context.Background(), timeout, turn, false, done)
}

// beginTurn reserves or releases spans at the leaders of their ranges, one range after another. All
// transactions use key order.
func (t *Transactions) beginTurn(
	ctx context.Context, timeout time.Duration, turn *Reservation, release bool, done func(error),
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
			done(unreserved(ctx))
			return
		}
		q := &turnRequest{router: t.router, turn: turn, spans: left, release: release}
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
	next(base.Union(turn.Spans))
}

// turnRequest reserves or releases those spans that are in the range of the first one.
type turnRequest struct {
	router.Request
	router      *router.Router
	turn        *Reservation
	spans, rest []base.Span // rest is in later ranges
	release     bool
	done        func(error)
}

// Send implements router.Task.
func (r *turnRequest) Send(q *router.Request) {
	m := wire.Reservation{First: r.turn.First, Request: r.turn.Request}
	if m.Spans, r.rest = cut(r.spans, q.Route().Desc.Span.End); r.release {
		m.Spans = nil
	}
	r.router.Call(q, wire.MethodReservation, m.Append(nil), func(_ []byte, err error) { q.HandleResponse(err) })
}

// Done implements router.Task.
func (r *turnRequest) Done(err error) { r.done(err) }

// cut returns the parts of spans below a key and from it on. An empty key stands behind all others.
func cut(spans []base.Span, at []byte) (below, from []base.Span) {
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
