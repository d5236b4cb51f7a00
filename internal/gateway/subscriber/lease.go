package subscriber

import (
	"sync"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

// leaseTime is how long a client stays with a node after a pong, less a margin for clock drift; see
// almanacv1.SubscribePing.
const leaseTime = 1900 * time.Millisecond

// lease tells a client that has crashed from one that has moved to another node. Both just break
// their stream, but a client does not move within leaseTime of a pong that it has received.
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
		l.until = l.opened.Add(leaseTime)
	}
	return l
}

// renew extends the lease by the pong that a ping echoes, and returns the next pong.
func (l *lease) renew(ping *almanacv1.SubscribePing) *almanacv1.SubscribePing {
	l.mu.Lock()
	defer l.mu.Unlock()
	age := uint64(time.Since(l.opened).Milliseconds())
	l.until = l.opened.Add(time.Duration(min(ping.GetToken(), age))*time.Millisecond + leaseTime)
	return &almanacv1.SubscribePing{Token: age}
}

// expired reports whether the client may have moved.
func (l *lease) expired() bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	return !time.Now().Before(l.until)
}
