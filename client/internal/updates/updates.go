// Package updates sends extensions, and the acks and nacks that a stream fails to confirm, through
// the call UpdateDeliveries on a second connection. They then wait neither behind deliveries, nor
// for a node that cannot reach their range. It tries one node after another, and leaves the meaning
// of an outcome to its caller.
package updates

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/rpcerr"
	"github.com/almanacdb/almanac/client/internal/transport"
	"github.com/almanacdb/almanac/internal/core/membertime"
)

// A partition makes one call per commit, so a call must cover as many of its jobs as possible.
const (
	maxUpdates = 10_000 // the cluster's limit
	// maxUpdateBytes keeps a call below a proxy's usual limit of 1 MiB, with its framing.
	maxUpdateBytes = 960 << 10
)

// updateTimeout limits one call.
const updateTimeout = 10 * time.Second

// Env connects a Sender to its subscription. Its functions are called with Mu held.
type Env struct {
	Mu           *sync.Mutex     // the callers of the Sender must hold it
	Life         context.Context // ends with the subscription
	Pool         *transport.Pool
	Topic, Group string

	// Stream returns the node of the latest stream, and its connection unless that has failed.
	Stream      func() (node, via *transport.Server)
	AckDeadline func() time.Duration
	AfterCall   func() // follows the outcomes of each call
}

// Sender holds the unconfirmed updates of a subscription.
type Sender struct {
	env    Env
	queues map[updateKey]*updateQueue
}

// NewSender returns a Sender, which has goroutines only while it has updates.
func NewSender(env Env) *Sender { return &Sender{env: env, queues: map[updateKey]*updateQueue{}} }

// Restart forgets which nodes have responded, because the subscription opens a new stream.
func (s *Sender) Restart() {
	for _, q := range s.queues {
		q.node = nil
	}
}

// Update is a change to one delivery. Its functions are called with Env.Mu held.
type Update struct {
	Message *almanacv1.DeliveryUpdate
	Wanted  func() bool
	Confirm func(almanacv1.AckOutcome)
	done    bool
}

func (u *Update) extends() bool {
	return u.Message.Action == almanacv1.DeliveryAction_DELIVERY_ACTION_EXTEND
}

// updateKey separates the updates that must not wait for each other.
type updateKey struct {
	partition uint32 // its range may be unavailable
	extension bool   // an ack may wait for a transaction
}

// updateQueue holds the unconfirmed updates of one key.
type updateQueue struct {
	list []*Update         // a goroutine runs sendUpdates while this is not empty
	node *transport.Server // where the last call succeeded, if it was during the current stream
	// window stays open for extensions, which are urgent, and are dropped at their deadlines.
	window Window
}

// adaptWindow learns from a call with n acks or nacks. After a failure, the others go first.
func (q *updateQueue) adaptWindow(n int, failed bool) {
	q.window = q.window.After(n, failed)
	if failed && n < len(q.list) {
		q.list = slices.Concat(q.list[n:], q.list[:n])
	}
}

// updateCall is one call of UpdateDeliveries.
type updateCall struct {
	*updateRoute
	updates  []*Update
	response almanacv1.UpdateDeliveriesResponse
	err      *rpcerr.Error
}

// Queue sends an update until it has an outcome or is no longer wanted.
func (s *Sender) Queue(partition uint32, u *Update) {
	key := updateKey{partition, u.extends()}
	q := s.queues[key]
	if q == nil {
		q = &updateQueue{}
		s.queues[key] = q
	}
	q.list = append(q.list, u)
	if len(q.list) == 1 {
		first, _ := s.env.Stream()
		if !key.extension { // The stream has already tried its own node.
			first = s.env.Pool.After(first)
		}
		go s.sendUpdates(q, cmp.Or(q.node, first))
	}
}

// Delay returns how long an update waits for one node before it also tries the next. That
// leaves time for several nodes before the ack deadline.
func Delay(ackDeadline time.Duration) time.Duration {
	return min(max(ackDeadline/6, 500*time.Millisecond), 5*time.Second)
}

// sendUpdates empties a queue. A slow call continues beside the next one, because the cause may be
// a slow commit, which would be no faster elsewhere.
func (s *Sender) sendUpdates(q *updateQueue, next *transport.Server) {
	ctx, cancel := context.WithCancel(s.env.Life)
	defer cancel()
	finished, busy := make(chan *updateCall), map[*transport.Server]*updateRoute{}
	for failures, limit := 0, maxUpdates; ctx.Err() == nil; {
		updates := s.wantedUpdates(q, limit)
		if len(updates) == 0 {
			return
		}
		s.env.Mu.Lock()
		delay := Delay(s.env.AckDeadline())
		s.env.Mu.Unlock()
		maps.DeleteFunc(busy, func(_ *transport.Server, route *updateRoute) bool {
			return time.Since(route.checkedAt) >= delay && s.renewRoute(route)
		})
		if route := s.routeUpdates(ctx, next, busy); route != nil {
			busy[route.via] = route
			next = s.env.Pool.After(route.node)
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
				s.env.Pool.Reconnect(call.via)
			}
			if call.err != nil && call.err.Reason == rpcerr.ReasonTooLarge {
				limit = max(len(call.updates)/2, 1)
			}
			// A permanent error also ends the stream, and with it ctx.
			_ = s.env.Pool.Pause(ctx, failures, nil)
			failures++
		}
	}
}

// wantedUpdates removes the finished updates from a queue, and returns up to `limit` of the others.
func (s *Sender) wantedUpdates(q *updateQueue, limit int) []*Update {
	s.env.Mu.Lock()
	defer s.env.Mu.Unlock()
	q.list = slices.DeleteFunc(q.list, func(u *Update) bool { return u.done || !u.Wanted() })
	batch, size := q.list[:min(len(q.list), limit, q.window.Size())], 0
	for i, u := range batch {
		size += proto.Size(u.Message)
		if size > maxUpdateBytes {
			return slices.Clone(batch[:i])
		}
	}
	return slices.Clone(batch)
}

func (s *Sender) callUpdate(ctx context.Context, call *updateCall, finished chan<- *updateCall) {
	request := &almanacv1.UpdateDeliveriesRequest{Topic: s.env.Topic, Group: s.env.Group}
	for _, u := range call.updates {
		request.Updates = append(request.Updates, u.Message)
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
func (s *Sender) confirmUpdates(q *updateQueue, call *updateCall) (complete bool) {
	s.env.Mu.Lock()
	defer s.env.Mu.Unlock()
	defer s.env.AfterCall()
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
			u.Confirm(results[i].GetOutcome())
			q.node = call.node
		}
	}
	return complete
}
