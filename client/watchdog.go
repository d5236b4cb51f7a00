package client

import (
	"context"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

// A member loses its events if their leaders hear nothing of it for 6 s. A node that freezes, loses
// power or is cut off from the leaders does not break its streams. The client therefore pings
// its node. If the application has events, it moves to another node in time to claim them there.

const (
	pingInterval = 500 * time.Millisecond
	// pingTimeout is how long the client stays with a node after a pong. The node relies on it; see
	// almanacv1.SubscribePing.
	pingTimeout = 2 * time.Second
)

// silentNode returns the error of a stream whose node has confirmed no ping for pingTimeout.
func silentNode() *Error {
	return &Error{
		Reason: ReasonUnavailable, Message: "the node does not respond, or does not reach the topic's leaders",
	}
}

// limitOpening cancels a stream whose first response takes too long while the application has
// events, because a node can freeze with its connection intact. The limit grows with each such
// stream, so that a slow cluster is reached in the end. The returned function ends the wait, and
// reports whether the stream was cancelled.
func (s *Subscription) limitOpening(cancel func()) (stop func() (silent bool)) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if !s.watched() {
		return func() bool { return false }
	}
	limit := time.AfterFunc(pingTimeout+time.Duration(s.silentOpenings)*pingInterval, cancel)
	return func() bool {
		if s.silentOpenings++; limit.Stop() {
			s.silentOpenings = 0
		}
		return s.silentOpenings > 0
	}
}

// watched reports whether the member has events that it could lose. The caller must hold s.mu.
func (s *Subscription) watched() bool { return s.keepsEvents && len(s.inbox.held)+len(s.unsettled) > 0 }

// watch pings the node of the current stream. It returns true when the node has failed, and false
// when ctx ends.
func (s *Subscription) watch(ctx context.Context) (silent bool) {
	s.c.followSoon() // discovers the other nodes
	// Counting intervals, not time, keeps a pause of this process from condemning the node.
	for unconfirmed := pingInterval; !silent; unconfirmed += pingInterval {
		select {
		case <-ctx.Done():
			return false
		case <-time.After(pingInterval):
		}
		s.mu.Lock()
		if !s.watched() || s.pongIsNew {
			unconfirmed = 0
		}
		silent = unconfirmed >= pingTimeout // a further ping could echo a late pong, and so promise to stay
		if s.pingDue, s.pongIsNew = s.keepsEvents && !silent, false; s.pingDue {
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
	ping := &almanacv1.SubscribePing{Token: s.pong.GetToken()}
	return []*almanacv1.SubscribeRequest{{Request: &almanacv1.SubscribeRequest_Ping{Ping: ping}}}
}
