package grpcapi

import (
	"context"
	"slices"
	"sync"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/gateway/apimsg"
	"github.com/almanacdb/almanac/internal/gateway/subscriber"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/events"
	"github.com/almanacdb/almanac/internal/statemachine/rbac"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

const (
	// defaultReceiveWait is how long Receive waits for the first event, unless the client sets a
	// timeout. maxReceiveWait is the longest timeout that a client can set.
	defaultReceiveWait = 20 * time.Second
	maxReceiveWait     = time.Minute
	// receiveLingerDelay is how long Receive waits for further events after some have arrived. The
	// delay is needed because the ranges of a topic do not all respond at the same time.
	receiveLingerDelay = 20 * time.Millisecond
)

// membership identifies a consumer group by its topic and name.
type membership struct{ topic, group string }

// receivers is a pool of subscriptions for clients that poll with Receive instead of streaming. A
// subscription must stay open between calls, because closing it would return its unacked deliveries
// to the group. The pool closes an idle subscription only after all its ack deadlines have passed.
type receivers struct {
	mu    sync.Mutex
	idle  map[membership][]*receiver
	ended bool
}

type receiver struct {
	subscriber.Subscription
	expire *time.Timer // closes the subscription if it stays idle
}

// take removes an idle subscription from the pool and returns it, or nil if there is none.
func (x *receivers) take(m membership) *receiver {
	x.mu.Lock()
	defer x.mu.Unlock()
	list := x.idle[m]
	if len(list) == 0 {
		return nil
	}
	r := list[len(list)-1]
	x.remove(m, r)
	return r
}

// remove deletes r from the pool, and reports whether it was there. The caller must hold mu.
func (x *receivers) remove(m membership, r *receiver) bool {
	i := slices.Index(x.idle[m], r)
	if i < 0 {
		return false
	}
	r.expire.Stop()
	if x.idle[m] = slices.Delete(x.idle[m], i, i+1); len(x.idle[m]) == 0 {
		delete(x.idle, m)
	}
	return true
}

// put returns a subscription to the pool. Unless another call reuses it, the subscription is closed
// shortly after its deliveries reach their ack deadline.
func (x *receivers) put(m membership, r *receiver) {
	x.mu.Lock()
	defer x.mu.Unlock()
	if x.ended {
		r.Close()
		return
	}
	if x.idle == nil {
		x.idle = make(map[membership][]*receiver)
	}
	x.idle[m] = append(x.idle[m], r)
	r.expire = time.AfterFunc(time.Duration(r.Group().Policy.AckDeadlineMS)*time.Millisecond+5*time.Second, func() {
		x.mu.Lock()
		mine := x.remove(m, r)
		x.mu.Unlock()
		if mine {
			r.Close()
		}
	})
}

// end closes all idle subscriptions. A subscription that is returned to the pool afterwards is
// closed immediately.
func (x *receivers) end() {
	x.mu.Lock()
	defer x.mu.Unlock()
	x.ended = true
	for _, list := range x.idle {
		for _, r := range list {
			r.expire.Stop()
			r.Close()
		}
	}
	x.idle = nil
}

// Receive implements almanacv1.EventsServer.
func (s *eventsServer) Receive(ctx context.Context, r *almanacv1.ReceiveRequest) (*almanacv1.ReceiveResponse, error) {
	ctx, done := s.authorizer.Watch(ctx, almanacv1.Events_Receive_FullMethodName,
		rbac.OnTopic(rbac.Subscribe, r.GetTopic()))
	resp, err := s.receive(ctx, r)
	// If the caller lost its permission during the call, drop the collected events. They are
	// redelivered after their ack deadline.
	if denied := done(); denied != nil {
		return nil, s.status(denied)
	}
	return resp, s.status(err)
}

func (s *eventsServer) receive(ctx context.Context, r *almanacv1.ReceiveRequest) (*almanacv1.ReceiveResponse, error) {
	limit, wait := int(max(r.Max, 1)), defaultReceiveWait
	if r.WaitMs != nil {
		wait = time.Duration(*r.WaitMs) * time.Millisecond
	}
	if limit > apimsg.MaxDeliveries || wait < 0 || wait > maxReceiveWait {
		return nil, fault.New(fault.Invalid, "the wait time (%v) or the number of events (%d) is out of range",
			wait, limit).
			WithRemedy("request at most %d events, and wait between 0 and %v", apimsg.MaxDeliveries, maxReceiveWait)
	}
	m := membership{r.Topic, r.Group}
	member := s.receivers.take(m)
	fresh := member == nil
	for {
		if fresh {
			sub, err := s.events.Subscribe(ctx, r.Topic, r.Group,
				events.NewGroup{Start: timeline.Start{Rule: timeline.StartEarliest}})
			if err != nil {
				return nil, err
			}
			member = &receiver{Subscription: sub}
		}
		batch, err := s.collect(ctx, member, limit, wait)
		if err == nil {
			s.receivers.put(m, member)
			return receiveResponse(batch, member.Group().ID), nil
		}
		member.Close()
		// If a subscription from the pool fails with NotFound, its topic or group has been deleted
		// since the previous call. Retry with a new subscription in that case. Return all other
		// errors.
		if fresh || fault.KindOf(err) != fault.NotFound {
			return nil, err
		}
		fresh = true
	}
}

// collect waits for at most `limit` deliveries to a group member. It returns them and starts their
// ack deadlines.
func (s *eventsServer) collect(
	ctx context.Context, member *receiver, limit int, wait time.Duration,
) (batch []wire.Delivery, err error) {
	member.SetDemand(limit)
	defer member.SetDemand(0)
	size, until := 0, time.Now().Add(wait)
	for len(batch) < limit && size < apimsg.MaxDeliveryBytes {
		waiting, cancel := context.WithDeadline(ctx, until)
		unwatch := context.AfterFunc(s.stopping, cancel)
		more, err := member.Next(waiting)
		over := waiting.Err() != nil
		unwatch()
		cancel()
		switch {
		case len(more) > 0:
			member.Taken(len(more))
			until = time.Now().Add(receiveLingerDelay)
		case err == nil: // the group was paused or resumed; keep waiting
		case len(batch) > 0 || over && ctx.Err() == nil && s.stopping.Err() == nil:
			return batch, nil
		case s.stopping.Err() != nil:
			return nil, errStopping()
		default:
			return nil, err
		}
		for i := range more {
			size += more[i].Event.Weight()
		}
		batch = append(batch, more...)
	}
	return batch, nil
}

// receiveResponse converts deliveries to a response. Each delivery gets an ID with which the client
// can ack or nack it.
func receiveResponse(batch []wire.Delivery, to base.GroupID) *almanacv1.ReceiveResponse {
	list := apimsg.Deliveries(batch).GetDeliveries().GetEvents()
	for i := range list {
		list[i].Id = apimsg.IDOf(&batch[i], to).String()
	}
	return &almanacv1.ReceiveResponse{Events: list}
}
