package subscriber

import (
	"context"
	"sync"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/membertime"
)

// lease tells a client that has crashed from one that has moved to another node. Both just break
// their stream, but a client does not move within membertime.Lease of a pong that it has received.
//
// Only a pong that the client has echoed counts. After a freeze, a node responds to pings that it
// finds in its buffers, although their sender has long left.
type lease struct {
	opened time.Time // pongs carry the time since then

	mu    sync.Mutex
	until time.Time
}

// newLease starts the lease of a stream whose first response has not been sent yet. A client that
// holds events does not wait long for that response, so it may have moved already.
func newLease(holdsEvents bool) *lease {
	l := &lease{opened: time.Now()}
	if !holdsEvents {
		l.until = l.opened.Add(membertime.Lease)
	}
	return l
}

// renew extends the lease by the pong that a ping echoes, and returns the next pong.
func (l *lease) renew(ping *almanacv1.SubscribePing) *almanacv1.SubscribePing {
	l.mu.Lock()
	defer l.mu.Unlock()
	age := uint64(time.Since(l.opened).Milliseconds())
	l.until = l.opened.Add(time.Duration(min(ping.GetToken(), age))*time.Millisecond + membertime.Lease)
	return &almanacv1.SubscribePing{Token: age}
}

// expired reports whether the client may have moved.
func (l *lease) expired() bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return !time.Now().Before(l.until)
}

// handlePing renews the lease, and queues a pong. It never waits for the stream, which a large
// delivery may occupy, because the client's acks would then wait too.
func (c *subscriber) handlePing(ping *almanacv1.SubscribePing) error {
	pong := c.lease.renew(ping)
	respond, err := c.sub.Ping(ping.GetActive())
	if respond {
		select {
		case c.pongs <- pong:
		default:
		}
	}
	return err
}

func (c *subscriber) sendPongs(ctx context.Context) {
	for {
		select {
		case <-ctx.Done():
			return
		case pong := <-c.pongs:
			// If this fails, so does the next Recv.
			_ = c.send(&almanacv1.SubscribeResponse{Response: &almanacv1.SubscribeResponse_Pong{Pong: pong}})
		}
	}
}
