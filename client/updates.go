package client

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/transport"
	"github.com/almanacdb/almanac/internal/core/membertime"
)

// Extensions, and the acks and nacks that the stream fails to confirm, go through the call
// UpdateDeliveries on a second connection. They then wait neither behind deliveries, nor for a node
// that cannot reach their range.

// A partition makes one call per commit, so a call must cover as many of its jobs as possible.
const (
	maxUpdates = 10_000 // the cluster's limit
	// maxUpdateBytes keeps a call below a proxy's usual limit of 1 MiB, with its framing.
	maxUpdateBytes = 960 << 10
)

// updateTimeout limits one call.
const updateTimeout = 10 * time.Second

// update is a change to one delivery. Its functions are called with Subscription.mu held.
type update struct {
	message *almanacv1.DeliveryUpdate
	wanted  func() bool
	confirm func(almanacv1.AckOutcome)
	done    bool
}

func (u *update) extends() bool {
	return u.message.Action == almanacv1.DeliveryAction_DELIVERY_ACTION_EXTEND
}

// updateKey separates the updates that must not wait for each other.
type updateKey struct {
	partition uint32 // its range may be unavailable
	extension bool   // an ack may wait for a transaction
}

// updateQueue holds the unconfirmed updates of one key. The mutex of the Subscription protects it.
type updateQueue struct {
	list []*update         // a goroutine runs sendUpdates while this is not empty
	node *transport.Server // where the last call succeeded, if it was during the current stream
	// window stays open for extensions, which are urgent, and are dropped at their deadlines.
	window sendWindow
}

// adaptWindow learns from a call with n acks or nacks. After a failure, the others go first.
func (q *updateQueue) adaptWindow(n int, failed bool) {
	q.window = q.window.after(n, failed)
	if failed && n < len(q.list) {
		q.list = slices.Concat(q.list[n:], q.list[:n])
	}
}

// updateCall is one call of UpdateDeliveries.
type updateCall struct {
	*updateRoute
	updates  []*update
	response almanacv1.UpdateDeliveriesResponse
	err      *Error
}

// queueUpdate sends an update until it has an outcome or is no longer wanted. The caller must hold
// s.mu.
func (s *Subscription) queueUpdate(partition uint32, u *update) {
	key := updateKey{partition, u.extends()}
	q := s.updates[key]
	if q == nil {
		q = &updateQueue{}
		s.updates[key] = q
	}
	q.list = append(q.list, u)
	if len(q.list) == 1 {
		first := s.node
		if !key.extension { // The stream has already tried its own node.
			first = s.c.pool.After(first)
		}
		go s.sendUpdates(q, cmp.Or(q.node, first))
	}
}

// updateDelay returns how long an update waits for one node before it also tries the next. That
// leaves time for several nodes before the ack deadline.
func updateDelay(ackDeadline time.Duration) time.Duration {
	return min(max(ackDeadline/6, 500*time.Millisecond), 5*time.Second)
}

// sendUpdates empties a queue. A slow call continues beside the next one, because the cause may be
// a slow commit, which would be no faster elsewhere.
func (s *Subscription) sendUpdates(q *updateQueue, next *transport.Server) {
	ctx, cancel := context.WithCancel(s.life)
	defer cancel()
	finished, busy := make(chan *updateCall), map[*transport.Server]*updateRoute{}
	for failures, limit := 0, maxUpdates; ctx.Err() == nil; {
		updates := s.wantedUpdates(q, limit)
		if len(updates) == 0 {
			return
		}
		delay := updateDelay(s.AckDeadline())
		maps.DeleteFunc(busy, func(_ *transport.Server, route *updateRoute) bool {
			return time.Since(route.checkedAt) >= delay && s.renewRoute(route)
		})
		if route := s.routeUpdates(ctx, next, busy); route != nil {
			busy[route.via] = route
			next = s.c.pool.After(route.node)
			go s.callUpdate(ctx, &updateCall{updateRoute: route, updates: updates}, finished)
		} else {
			delay = membertime.Ping // A connection may become ready.
		}
		select {
		case <-ctx.Done():
		case <-time.After(delay):
		case call := <-finished:
			delete(busy, call.via)
			if s.confirmUpdates(q, call) {
				next, failures = call.node, 0
				continue
			}
			if !call.besideStream {
				s.c.pool.Reconnect(call.via)
			}
			if call.err != nil && call.err.Reason == ReasonTooLarge {
				limit = max(len(call.updates)/2, 1)
			}
			// A permanent error also ends the stream, and with it ctx.
			_ = s.c.pool.Pause(ctx, failures, nil)
			failures++
		}
	}
}

// wantedUpdates removes the finished updates from a queue, and returns up to `limit` of the others.
func (s *Subscription) wantedUpdates(q *updateQueue, limit int) []*update {
	s.mu.Lock()
	defer s.mu.Unlock()
	q.list = slices.DeleteFunc(q.list, func(u *update) bool { return u.done || !u.wanted() })
	batch, size := q.list[:min(len(q.list), limit, q.window.size())], 0
	for i, u := range batch {
		size += proto.Size(u.message)
		if size > maxUpdateBytes {
			return slices.Clone(batch[:i])
		}
	}
	return slices.Clone(batch)
}

func (s *Subscription) callUpdate(ctx context.Context, call *updateCall, finished chan<- *updateCall) {
	request := &almanacv1.UpdateDeliveriesRequest{Topic: s.options.Topic, Group: s.options.Group}
	for _, u := range call.updates {
		request.Updates = append(request.Updates, u.message)
	}
	limited, cancel := context.WithTimeout(ctx, updateTimeout)
	defer cancel()
	call.err = call.via.Unary(limited, almanacv1.Events_UpdateDeliveries_FullMethodName, request, &call.response)
	select {
	case finished <- call:
	case <-ctx.Done():
	}
}

// confirmUpdates handles the end of a call, and reports whether every update has an outcome.
func (s *Subscription) confirmUpdates(q *updateQueue, call *updateCall) (complete bool) {
	s.mu.Lock()
	defer s.mu.Unlock()
	defer s.signal()
	complete = q.confirm(call)
	if !call.updates[0].extends() {
		q.adaptWindow(len(call.updates), !complete)
	}
	return complete
}

// confirm passes on the outcomes of a call, and reports whether every update has one.
func (q *updateQueue) confirm(call *updateCall) (complete bool) {
	results := call.response.GetResults()
	if len(results) != len(call.updates) {
		return false
	}
	complete = true
	for i, u := range call.updates {
		if results[i].GetError() != nil {
			complete = false
		} else if !u.done {
			u.done = true
			u.confirm(results[i].GetOutcome())
			q.node = call.node
		}
	}
	return complete
}
