package client

import (
	"context"
	"math/rand/v2"
	"sync"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

// requestIDs names the client's writes. The names begin with the cluster's time, which servers
// tell.
type requestIDs struct {
	timeKnown   chan struct{} // closed once a server has told the time
	unsupported chan struct{} // closed if the server is of a version that does not tell it

	mu     sync.Mutex
	client uint64 // random
	number uint64 // of the last write
	ms     int64  // the time that a server told, since 1970
	at     time.Time
}

func newRequestIDs() *requestIDs {
	return &requestIDs{timeKnown: make(chan struct{}), unsupported: make(chan struct{})}
}

// counterBits is the size of the counter in a number.
const counterBits = 20

// observeTime takes the time from a server. It may be behind what the client expected, because another
// node tells the time now. Numbers that go on from there would have to wait for it, so they begin
// anew under another name.
func (r *requestIDs) observeTime(ms int64) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.ms == 0 {
		close(r.timeKnown)
	}
	r.ms, r.at = ms, time.Now()
	if r.client == 0 || int64(r.number>>counterBits) > ms {
		r.client, r.number = 1+rand.Uint64N(1<<64-1), 0
	}
}

// now returns a time that the cluster has surely reached. mu is held.
func (r *requestIDs) now() int64 {
	age := time.Since(r.at)
	return r.ms + (age - age/500).Milliseconds() // the clock here may be faster than the cluster's
}

// assign names a write that has no name yet. If no server has told the time, it waits for the one
// at the other end of m.
func (r *requestIDs) assign(ctx context.Context, deadline time.Time, m *mux, id *almanacv1.RequestId) *Error {
	if id.Number != 0 {
		return nil
	}
	select {
	case <-r.timeKnown:
	default:
		if !deadline.IsZero() {
			var cancel context.CancelFunc
			ctx, cancel = context.WithDeadline(ctx, deadline)
			defer cancel()
		}
		select {
		case <-r.timeKnown:
		case <-m.ended:
			return m.failure()
		case <-r.unsupported:
			return &Error{
				Reason:  ReasonUnimplemented,
				Message: "the node's version does not tell the time that writes of this client need",
				Remedy:  remedyOf(ReasonUnimplemented),
			}
		case <-ctx.Done():
			e := contextError(ctx.Err(), &Error{
				Message: "the server does not know the cluster's time: since it started, range 1 has had no leader " +
					"with a majority of its replicas",
				Remedy: "see that a majority of the nodes runs: `almanac cluster status`",
			})
			e.notSent = true
			return e
		}
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	r.number = max(r.number+1, uint64(r.now())<<counterBits)
	id.ClientId, id.Number = r.client, r.number
	return nil
}
