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
		watched := s.keepsEvents && len(s.inbox.held)+len(s.unsettled) > 0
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
