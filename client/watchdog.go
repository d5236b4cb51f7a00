package client

import (
	"context"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

// A member loses its events if their leaders hear nothing of it for 6 s. A node that freezes, loses
// power or is cut off from the leaders does not break its streams. While the application has
// events, the client therefore pings its node, and moves to another one in time to claim them
// there.

const (
	pingInterval = 500 * time.Millisecond
	// pingTimeout is how long a node may fail to confirm that it reaches the leaders.
	pingTimeout = 2 * time.Second
	// handoverDelay is how long an abandoned stream stays open after its successor has opened. A
	// node that still works returns a stream's events to the group when the stream ends, so the
	// claims must arrive first.
	handoverDelay = 3 * time.Second
)

// silentNode returns the error of a stream whose node has confirmed no ping for pingTimeout.
func silentNode() *Error {
	return &Error{
		Reason: ReasonUnavailable, Message: "the node does not respond, or does not reach the topic's leaders",
	}
}

// awaitOpening runs the function that receives a stream's first response. While the application has
// events, it returns true if that takes too long, because a node can freeze with its connection
// intact. The limit grows with each such stream, so that a slow cluster is reached in the end.
func (s *Subscription) awaitOpening(receive func()) (silent bool) {
	var limit <-chan time.Time
	s.mu.Lock()
	if s.watched() {
		limit = time.After(pingTimeout + time.Duration(s.silentOpenings)*pingInterval)
	}
	s.mu.Unlock()
	received := make(chan struct{})
	go func() {
		defer close(received)
		receive()
	}()
	select {
	case <-received:
		s.silentOpenings = 0
		return false
	case <-limit:
		s.silentOpenings++
		return true
	}
}

// watched reports whether the member has events that it could lose. The caller must hold s.mu.
func (s *Subscription) watched() bool { return s.keepsEvents && len(s.inbox.held)+len(s.unsettled) > 0 }

// watch pings the node of the current stream. It returns true when the node has failed, and false
// when ctx ends.
func (s *Subscription) watch(ctx context.Context) (silent bool) {
	s.c.followSoon() // discovers the other nodes
	ticker := time.NewTicker(pingInterval)
	defer ticker.Stop()
	// Ticks are counted instead of time, so that a pause of this process does not condemn the node.
	for unconfirmed := 0; time.Duration(unconfirmed)*pingInterval <= pingTimeout; unconfirmed++ {
		select {
		case <-ctx.Done():
			return false
		case <-ticker.C:
		}
		s.mu.Lock()
		watched := s.watched()
		if !watched || s.pingConfirmed {
			unconfirmed = 0
		}
		if s.pingDue, s.pingConfirmed = watched, false; watched {
			s.wakeSender()
		}
		s.mu.Unlock()
	}
	return true
}

// outgoingPing returns the ping to send now, if any. The caller must hold s.mu.
func (s *Subscription) outgoingPing() []*almanacv1.SubscribeRequest {
	if !s.pingDue {
		return nil
	}
	s.pingDue = false
	return []*almanacv1.SubscribeRequest{{Request: &almanacv1.SubscribeRequest_Ping{Ping: &almanacv1.SubscribePing{}}}}
}
