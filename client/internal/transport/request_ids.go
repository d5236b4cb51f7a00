package transport

import (
	"context"
	"math/rand/v2"
	"sync"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/mux"
	"github.com/almanacdb/almanac/client/internal/rpcerr"
)

// requestIDs generates the request IDs that make retries of writes idempotent. An ID consists of a
// random client ID and a number. The upper bits of the number are the cluster's time, which servers
// report on the KV stream.
type requestIDs struct {
	timeKnown chan struct{} // closed once a server has reported the time

	mu     sync.Mutex
	client uint64 // the random client ID
	number uint64 // the number of the last request ID
	ms     int64  // the last reported time, in milliseconds since 1970
	at     time.Time
}

func newRequestIDs() *requestIDs {
	return &requestIDs{timeKnown: make(chan struct{})}
}

// counterBits is the width of the counter in the lower bits of a request number.
const counterBits = 20

// observeTime records the cluster's time, as reported by a server.
//
// Each request number contains a timestamp, and the numbers must increase. However, the reported
// time can go backwards, for example when a different node reports it. Further numbers would then
// need timestamps in the future, and their requests would have to wait. To avoid that wait, the
// client picks a new client ID and restarts its numbering.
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

// now returns a lower bound on the cluster's current time, in milliseconds. The caller must hold
// mu.
func (r *requestIDs) now() int64 {
	age := time.Since(r.at)
	return r.ms + (age - age/500).Milliseconds() // subtract 0.2%, in case the local clock runs fast
}

// assign fills in the request ID, unless an earlier attempt has already done so. A request ID
// contains the cluster's time. If the client does not know that time yet, assign waits until a
// server reports it on the stream m to the server s. The request needs the feature level minLevel.
func (r *requestIDs) assign(
	ctx context.Context, deadline time.Time, s *Server, m *mux.Mux, minLevel uint32, id *almanacv1.RequestId,
) *rpcerr.Error {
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
		// A node that is far too old never reports the time, so the wait would hide the cause.
		if e := s.checkLevel(ctx, minLevel, nil); e != nil {
			return e
		}
		select {
		case <-r.timeKnown:
		case <-m.Ended():
			return m.Failure()
		case <-ctx.Done():
			return rpcerr.MarkNotSent(rpcerr.Interrupted(ctx.Err(), &rpcerr.Error{
				Message: "the server does not know the cluster's time, because the system range (range 1) has had no " +
					"leader with a quorum since the server started",
				Remedy: "check that a majority of the nodes is running: `almanac cluster status`",
			}))
		}
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	r.number = max(r.number+1, uint64(r.now())<<counterBits)
	id.ClientId, id.Number = r.client, r.number
	return nil
}
