package session

import (
	"context"
	"time"

	"google.golang.org/protobuf/proto"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/transport"
	"github.com/almanacdb/almanac/client/internal/wire"
	"github.com/almanacdb/almanac/internal/core/membertime"
)

// A node that freezes or loses power does not break its streams. The client therefore pings its
// node, and moves to another one if that is silent. Package membertime explains the timers.

// minDataBytes is more than the HTTP/2 control frames that a node sends between two pings.
const minDataBytes = 4 << 10

// heartbeat is the state of one stream's pings.
type heartbeat struct {
	via           *transport.Server // the stream's connection
	ownConnection bool              // no other stream uses that
	received      transport.ByteMeter
	opened        bool      // the node has confirmed the stream
	responded     bool      // it has done that, or has sent a pong, since the last ping
	token         uint64    // of the latest pong
	sentAt        time.Time // when the node sent that pong or its first response, by this machine's clock
	pingDue       bool
	extended      bool // the application has extended a deadline since the last ping
	// proxiedBytes is the size of the messages that the stream has sent through a proxy.
	proxiedBytes int
}

// notePong estimates when a pong was sent, from the stream's age that it carries. The pong may have
// waited in buffers for a long time.
func (h *heartbeat) notePong(token uint64, now time.Time) {
	elapsed := time.Duration(token-h.token) * time.Millisecond
	h.sentAt = h.sentAt.Add(elapsed + elapsed/1000) // The node's clock may be slower.
	if h.sentAt.After(now) {
		h.sentAt = now
	}
	h.token = token
	h.responded = true
}

// Lagging reports whether the stream is so far behind that its prefetched events may have gone to
// other members. The caller must hold s.mu.
func (s *Session) Lagging() bool {
	return time.Since(s.heartbeat.sentAt) > membertime.NodeSilence
}

// mayBeCut reports whether a proxy may have stopped forwarding the client's messages. Only a pong
// disproves that.
func (h *heartbeat) mayBeCut() bool { return h.proxiedBytes > wire.ProxyBodyBytes }

// countSent updates heartbeat.proxiedBytes. The caller must hold s.mu.
func (s *Session) countSent(requests ...*almanacv1.SubscribeRequest) {
	if !s.heartbeat.via.Proxied.Load() {
		return
	}
	for _, request := range requests {
		s.heartbeat.proxiedBytes += wire.MessageHeaderBytes + proto.Size(request)
	}
}

// watch pings the node of the current stream. It returns true when the node is silent, and false
// when ctx ends. The node may take `patience` longer to open the stream.
func (s *Session) watch(ctx context.Context, patience time.Duration) (silent bool) {
	s.pool.FollowSoon() // discovers the other nodes
	// Counting intervals, not time, keeps a pause of this process from condemning the node.
	for silence := -patience; !silent; {
		select {
		case <-ctx.Done():
			return false
		case <-time.After(membertime.Ping):
		}
		silence += membertime.Ping

		s.mu.Lock()
		if s.showsLife(s.heartbeat.received.Read()) {
			silence = min(silence, 0)
			if s.heartbeat.opened {
				silence = 0
			}
		}
		silent = silence >= membertime.NodeSilence
		s.heartbeat.responded = false
		// A last ping could echo a late pong, and so promise to stay.
		s.heartbeat.pingDue = s.joinedBefore() && !silent
		s.Wake()
		s.mu.Unlock()
	}
	return true
}

// showsLife reports whether to stay with a node that has sent so many bytes since the last ping. On
// a slow link, its pongs wait behind deliveries. The caller must hold s.mu.
func (s *Session) showsLife(bytes uint64) bool {
	switch {
	case s.heartbeat.responded || !s.joinedBefore():
		return true
	case s.heartbeat.mayBeCut():
		return false
	case s.heartbeat.via.Proxied.Load():
		// A proxy sends control frames itself, and the main connection also carries other nodes'
		// data.
		return s.heartbeat.ownConnection && bytes >= minDataBytes
	case s.heartbeat.opened: // The node ends the stream if it reaches no leader.
		return bytes > 0
	}
	return bytes >= minDataBytes
}

// NoteActivity lets the next ping say that the application has extended a deadline.
func (s *Session) NoteActivity() { s.heartbeat.extended = true }

// outgoingPing returns the ping to send now, if any. The caller must hold s.mu.
func (s *Session) outgoingPing() []*almanacv1.SubscribeRequest {
	h := &s.heartbeat
	if !h.pingDue {
		return nil
	}
	ping := &almanacv1.SubscribePing{Token: h.token, Active: h.extended || s.handler.Queued() == 0}
	h.pingDue, h.extended = false, false
	return []*almanacv1.SubscribeRequest{{Request: &almanacv1.SubscribeRequest_Ping{Ping: ping}}}
}
