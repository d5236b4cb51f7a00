package router

import (
	"context"
	"time"

	"github.com/almanacdb/almanac/internal/cluster/replica"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/admission"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// ReadEvents runs a linearizable query on the events of one range. If this node has an up-to-date
// replica of the range, that replica serves the query. Otherwise the leader serves it. ReadEvents
// fails with WrongRange if the requested partitions are in several ranges. Records are reserved
// from the admission.Call of ctx.
func (r *Router) ReadEvents(ctx context.Context, req *wire.EventRead) (*wire.EventReadReply, error) {
	timeout := r.opts.Timeout
	attempt := r.opts.Attempt
	if req.Count != nil && req.Count.Exact {
		timeout = exactCountTimeout
		attempt = exactCountTimeout
	}
	ctx, cancel := within(ctx, r.timeout(timeout))
	defer cancel()
	var reply *wire.EventReadReply
	q := &Request{Span: req.Span(), Gated: true}
	handleReply := func(x *wire.EventReadReply, err error) {
		reply = x
		if fault.KindOf(err) != fault.Locked || req.At != 0 {
			q.handleError(err)
			return
		}
		// The read ran into a lock. Retry it at a fixed timestamp, so that it waits for the
		// transaction that holds the lock, but not for later transactions.
		q.state.Store(waiting)
		r.store.Timestamps().FetchTimestamps(1, func(at base.Timestamp, failed error) {
			q.step(func() {
				if failed == nil {
					again := *req
					again.At = at
					req = &again
				}
				q.handleError(err)
			})
		})
	}
	q.Task = Attempt(func(q *Request) {
		id := q.route.Desc.Range
		if !r.hasCurrentReplica(id) {
			q.call(q.Leader(), wire.MethodEventRead, id, req.Append(nil), min(q.TimeLeft(), attempt),
				func(b []byte, err error) {
					q.step(func() {
						x := new(wire.EventReadReply)
						if err == nil {
							err = x.Decode(b)
						}
						hasRecords := err == nil && x.Records != nil
						if hasRecords {
							err = x.Records.Hold(req.Records, admission.CallOf(ctx))
						}
						handleReply(x, err)
					})
				})
			return
		}
		until := min(q.currentDeadline(), r.store.Clock().Mono().Add(r.opts.Attempt)) // the leader may be hung
		r.allow(q, nil, replica.ReadIndex{At: req.At, Newest: req.At == 0}, until, func(_ base.Timestamp, err error) {
			q.step(func() {
				if err != nil {
					q.handleError(err)
					return
				}
				handleReply(r.serveEvents(q, req))
			})
		})
	})
	err := r.Do(ctx, q)
	return reply, err
}

// serveEvents executes an event query on the local replica.
func (r *Router) serveEvents(q *Request, req *wire.EventRead) (*wire.EventReadReply, error) {
	if req.Scans() {
		end, err := r.store.BeginScan(q.ctx, q.route.Desc.Range, q.TimeLeft())
		if err != nil {
			return nil, err
		}
		defer end()
	}
	return r.store.ReadEvents(q.route.Desc.Range, req, admission.CallOf(q.ctx))
}

// exactCountTimeout is the timeout of an exact count, which scans every event.
const exactCountTimeout = time.Minute

// DeliveryStatuses asks the leader of one range for the state of its event deliveries. Depending on
// req, the reply holds one of two things:
//   - the progress of a consumer group's members
//   - the members that are currently processing an event
//
// DeliveryStatuses fails with WrongRange if the requested partitions are in several ranges.
func (r *Router) DeliveryStatuses(ctx context.Context, req *wire.EventRead) (reply wire.DeliveryStatuses, err error) {
	err = r.askLeader(ctx, req.Span(), wire.MethodDeliveryStatuses, req.Append(nil), reply.Decode)
	return reply, err
}

// Extend asks the leader of one range to extend ack deadlines. It fails with WrongRange if the
// claims are in several ranges.
func (r *Router) Extend(ctx context.Context, req *wire.Extend) ([]timeline.Outcome, error) {
	var reply wire.Extended
	err := r.askLeader(ctx, req.Span(), wire.MethodExtend, req.Append(nil), reply.Decode)
	if err != nil {
		return reply.Outcomes, err
	}
	if len(reply.Outcomes) != len(req.Claims) {
		err = fault.New(fault.Internal, "sent %d extensions, but the response has %d results",
			len(req.Claims), len(reply.Outcomes))
	}
	return reply.Outcomes, err
}

// askLeader sends an idempotent request to the leader of the range that holds the span, and passes
// the reply to the callback `decode`.
func (r *Router) askLeader(
	ctx context.Context, span base.Span, m wire.Method, body []byte, decode func([]byte) error,
) error {
	ctx, cancel := r.WithTimeout(ctx)
	defer cancel()
	// Like acks, extensions bypass admission control, so that an overload does not expire running
	// jobs.
	q := &Request{Span: span, Gated: m != wire.MethodExtend}
	q.Task = Attempt(func(q *Request) {
		q.call(q.Leader(), m, q.route.Desc.Range, body, q.shortAttempt(), func(b []byte, err error) {
			q.step(func() {
				if err == nil {
					err = decode(b)
				}
				q.handleError(err)
			})
		})
	})
	return r.Do(ctx, q)
}
