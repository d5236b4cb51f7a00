// Package session keeps a member connected to its consumer group. It opens one stream after
// another, pings their nodes, and leaves a node that is silent. Its [Handler] deals with the
// events.
//
// Each stream has a goroutine that receives, and one that sends. That of [Session.Run] watches
// them.
package session

import (
	"cmp"
	"context"
	"sync"
	"time"

	"google.golang.org/protobuf/proto"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/rpcerr"
	"github.com/almanacdb/almanac/client/internal/transport"
	"github.com/almanacdb/almanac/internal/core/membertime"
)

// starvationDelay leaves a member the time to find a node that has room for its stream.
const starvationDelay = 3 * time.Second

// Handler has the member's events. The Session calls it with the mutex held.
type Handler interface {
	// Connecting precedes each stream, and returns the events that the member claims on it.
	Connecting() []*almanacv1.HeldEvent
	// Opened adopts the group's settings. A node can send them again on the same stream.
	Opened(*almanacv1.SubscribeOpened)
	// Received handles deliveries, notices and the results of acks. An error ends the stream.
	Received(*almanacv1.SubscribeResponse) *rpcerr.Error
	// Outgoing returns the messages to send now. `report` is set once a second.
	Outgoing(report bool) []*almanacv1.SubscribeRequest
	// Disconnected follows each stream.
	Disconnected()
	// Failed is the last call after an error that no new stream can cure.
	Failed()
	// Tick is called once per ping interval, even while there is no stream.
	Tick()
	// Queued returns the number of deliveries that wait to be taken.
	Queued() int
	// Finished reports whether the member has left, and needs no further stream.
	Finished(streamFailed bool) bool
}

// Session is the sequence of one member's streams. The callers of all methods but Run, Joined and
// Wake must hold its mutex.
type Session struct {
	// Starving is called without the mutex, after each refusal of a member that has had no stream
	// for starvationDelay. It may be nil.
	Starving func(*rpcerr.Error)

	pool    *transport.Pool
	open    *almanacv1.SubscribeOpen // the fields that all streams share
	handler Handler
	wake    chan struct{}  // signalled when the sender has work
	opened  chan struct{}  // closed once the member has joined the group
	lane    transport.Lane // used only by Run

	mu        *sync.Mutex
	groupID   uint64 // 0 until the member has joined
	memberID  uint64 // identifies this member across its streams
	streams   uint32 // number of streams opened so far
	lastAckID uint64
	closing   bool
	err       *rpcerr.Error
	streamErr *rpcerr.Error

	node           *transport.Server // of the current or the last stream
	heartbeat      heartbeat
	silentOpenings int // number of nodes in a row that were silent before they opened their stream
}

// New returns a session that shares a mutex with its handler.
func New(pool *transport.Pool, open *almanacv1.SubscribeOpen, mu *sync.Mutex, h Handler) *Session {
	return &Session{
		pool: pool, open: proto.CloneOf(open), mu: mu, handler: h,
		wake: make(chan struct{}, 1), opened: make(chan struct{}),
	}
}

// Run keeps the subscription connected until the caller closes it or an error ends it.
func (s *Session) Run(ctx context.Context) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	go s.supervise(ctx)
	s.lane = s.pool.JoinLane()
	defer s.pool.LeaveLane(s.lane)
	a := transport.Call{Pool: s.pool}
	lostAt := time.Now()
	for n := 0; ; n++ {
		node, e := a.Connect(ctx)
		began := time.Now()
		streamFailed := false // Close does not wait for a cluster that refuses all connections.
		if e == nil {
			e = s.runWatched(ctx, node)
			streamFailed = e != nil
		}
		s.mu.Lock()
		finished := s.handler.Finished(streamFailed)
		s.mu.Unlock()
		if finished {
			return
		}
		if e == nil {
			e = &rpcerr.Error{Reason: rpcerr.ReasonUnavailable, Message: "the server ended the subscription"}
		}
		s.mu.Lock()
		if ctx.Err() != nil {
			e = rpcerr.Interrupted(ctx.Err(), cmp.Or(s.streamErr, e))
		}
		if s.streamErr == nil {
			lostAt = time.Now()
		}
		s.streamErr = e
		s.mu.Unlock()
		if time.Since(began) > transport.StableStreamAge {
			n = 0
		}
		full := e.Reason == rpcerr.ReasonBusy
		if full && time.Since(lostAt) >= starvationDelay && s.Starving != nil {
			s.Starving(e)
		}
		if s.joinedBefore() {
			e = a.HandleStreamFailure(ctx, node, e, n)
		} else {
			e = a.HandleFailure(ctx, node, e)
		}
		if e != nil {
			s.fail(e)
			return
		}
		if full { // Another node may have room for the stream.
			a.Skip(node)
		}
	}
}

func (s *Session) joinedBefore() bool {
	select {
	case <-s.opened:
		return true
	default:
		return false
	}
}

func (s *Session) fail(e *rpcerr.Error) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.err = e
	s.handler.Failed()
}

// supervise does the periodic work that must continue while the subscription has no stream.
func (s *Session) supervise(ctx context.Context) {
	ticker := time.NewTicker(membertime.Ping)
	defer ticker.Stop()
	for {
		select {
		case <-ctx.Done():
			return
		case <-ticker.C:
		}
		s.mu.Lock()
		s.handler.Tick()
		s.mu.Unlock()
	}
}

// Joined is closed once the member has joined its group.
func (s *Session) Joined() <-chan struct{} { return s.opened }

// Wake signals the sender goroutine without blocking.
func (s *Session) Wake() {
	select {
	case s.wake <- struct{}{}:
	default:
	}
}

// NextAckID returns a new ID for a message that gets an AckResult.
func (s *Session) NextAckID() uint64 {
	s.lastAckID++
	return s.lastAckID
}

// GroupID returns the ID of the group that the member has joined.
func (s *Session) GroupID() uint64 { return s.groupID }

// Route returns the node of the latest stream, and its connection unless that has failed.
func (s *Session) Route() (node, via *transport.Server) {
	if s.streamErr != nil {
		return s.node, nil
	}
	return s.node, s.heartbeat.via
}

// Close notes that the member is leaving. Its streams continue until the handler has finished.
func (s *Session) Close() { s.closing = true }

// Closing reports whether Close has been called.
func (s *Session) Closing() bool { return s.closing }

// StreamErr explains why there is currently no stream, or returns nil.
func (s *Session) StreamErr() *rpcerr.Error { return s.streamErr }

// Failure returns the error that has ended Run, or nil.
func (s *Session) Failure() *rpcerr.Error { return s.err }

// Err returns an error if the subscription is closed or has failed. In both cases, events can
// no longer be acked. The caller must hold s.mu.
func (s *Session) Err() error {
	switch {
	case s.closing:
		return rpcerr.Closed("the subscription")
	case s.err != nil:
		return s.err
	}
	return nil
}
