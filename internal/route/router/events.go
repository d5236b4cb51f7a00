package router

import (
	"context"
	"time"

	"github.com/almanacdb/almanac/internal/cluster/replica"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
)

// ReadEvents answers a question about events of one range, linearizably. The local replica answers
// if there is one that keeps up, else the leader's node. WrongRange says that several ranges hold
// the partitions.
func (r *Router) ReadEvents(ctx context.Context, ask *wire.EventRead) (*wire.EventReadReply, error) {
	timeout, attempt := r.opts.Timeout, r.opts.Attempt
	if ask.Count != nil && ask.Count.Exact {
		timeout, attempt = exactly, exactly
	}
	ctx, cancel := within(ctx, r.timeout(timeout))
	defer cancel()
	var reply *wire.EventReadReply
	q := &Request{Span: ask.Span(), Gated: true}
	answer := func(x *wire.EventReadReply, err error) {
		reply = x
		if fault.KindOf(err) != fault.Locked || ask.At != 0 {
			q.judge(err)
			return
		}
		q.state.Store(waiting) // for this transaction, and not for those that come after it
		r.store.Timestamps().FetchTimestamps(1, func(at base.Timestamp, failed error) {
			q.step(func() {
				if failed == nil {
					again := *ask
					again.At = at
					ask = &again
				}
				q.judge(err)
			})
		})
	}
	q.Task = Attempt(func(q *Request) {
		id := q.route.Desc.Range
		if v := r.store.Replica(id); v == nil || v.Fenced || v.Behind() || r.store.Disk().Full(id) {
			r.peers.Call(q.Leader(), wire.MethodEventRead, id, ask.Append(nil), min(q.Left(), attempt),
				func(b []byte, err error) {
					q.step(func() {
						x := new(wire.EventReadReply)
						if err == nil {
							err = x.Decode(b)
						}
						answer(x, err)
					})
				})
			return
		}
		until := min(q.deadline, r.store.Clock().Mono().Add(r.opts.Attempt)) // the leader's node may be frozen
		r.allow(q, replica.ReadIndex{At: ask.At, Newest: ask.At == 0}, until, func(_ base.Timestamp, err error) {
			q.step(func() {
				if err != nil {
					q.judge(err)
					return
				}
				answer(r.serveEvents(q, ask))
			})
		})
	})
	err := r.Do(ctx, q)
	return reply, err
}

// serveEvents reads the local replica.
func (r *Router) serveEvents(q *Request, ask *wire.EventRead) (*wire.EventReadReply, error) {
	if ask.Scans() {
		end, err := r.store.BeginScan(q.ctx, q.route.Desc.Range, q.Left())
		if err != nil {
			return nil, err
		}
		defer end()
	}
	return r.store.ReadEvents(q.route.Desc.Range, ask)
}

// exactly is the most time that a count may take which looks at every event.
const exactly = time.Minute

// DeliveryStatuses asks the orderer of one range how the members of a group get on, or which
// members have an event. WrongRange says that several ranges hold the partitions.
func (r *Router) DeliveryStatuses(ctx context.Context, ask *wire.EventRead) (reply wire.DeliveryStatuses, err error) {
	ctx, cancel := r.Bound(ctx)
	defer cancel()
	q := &Request{Span: ask.Span(), Gated: true}
	q.Task = Attempt(func(q *Request) {
		r.peers.Call(q.Leader(), wire.MethodDeliveryStatuses, q.route.Desc.Range, ask.Append(nil),
			min(q.Left(), r.opts.Attempt), func(b []byte, err error) {
				q.step(func() {
					if err == nil {
						err = reply.Decode(b)
					}
					q.judge(err)
				})
			})
	})
	err = r.Do(ctx, q)
	return reply, err
}
