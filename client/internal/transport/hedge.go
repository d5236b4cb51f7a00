package transport

import (
	"context"
	"time"

	"google.golang.org/protobuf/proto"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/mux"
	"github.com/almanacdb/almanac/client/internal/retry"
	"github.com/almanacdb/almanac/client/internal/rpcerr"
	"github.com/almanacdb/almanac/client/internal/wire"
)

// These constants determine how long a call waits for its reply before the client reacts.
const (
	hedgeDelay        = 250 * time.Millisecond // after this delay, a read is also sent to a second server
	writeStallTimeout = time.Second            // after this delay, a write checks whether its server still responds
	// writeStallIntervals limits how long a write waits for an unresponsive server, as a multiple
	// of writeStallTimeout. The client then retries the write on another server. The wait doubles
	// with each attempt, so that a slow cluster does not receive many duplicate writes.
	writeStallIntervals = 2
)

// hedgeTimeout limits how long a hedged read waits for the second server. After this timeout, the
// client may hedge the read to yet another server.
const hedgeTimeout = time.Second

// streamAttempt makes one attempt of a call, on the shared stream to server s. The server may stop
// responding, for example because its machine is frozen. Later calls then avoid s, and the current
// call continues as follows:
//   - A read is hedged: the client also sends it to another server. The client abandons the request
//     to s once other calls have found s unresponsive too.
//   - A write is never hedged, because the client must act on only one response. The client
//     abandons the attempt after a while, so that the caller can retry on another server.
//
// If no retries remain, the client never abandons the attempt.
func (c *Call) streamAttempt(
	ctx context.Context, s *Server, m *mux.Mux, deadline time.Time, call *almanacv1.StreamCall,
) (*almanacv1.StreamReply, *rpcerr.Error) {
	p, checkInterval := c.Pool, hedgeDelay
	if c.ID != nil {
		checkInterval = writeStallTimeout
		if e := p.requests.assign(ctx, deadline, m, c.ID); e != nil {
			return nil, e
		}
	}
	left := wire.Remaining(deadline)
	if e := rpcerr.Expired(ctx, left); e != nil {
		return nil, e
	}
	if s.Proxied.Load() && proto.Size(call) > wire.ProxyBodyBytes {
		reply, e, called := s.callUnary(ctx, deadline, call)
		if called {
			return reply, e
		}
	}
	if c.Target.to == Auto && c.ID == nil {
		s.load.reads.Add(1)
		defer s.load.end(time.Now())
	}
	f, e := s.begin(ctx, m, left, call)
	if e != nil {
		return nil, e
	}
	reply, e, inFlight := m.Wait(ctx, f, wire.Remaining(deadline), checkInterval)
	for checks := 1; inFlight; checks++ {
		unresponsive := m.Unresponsive(f)
		if c.ID != nil && unresponsive {
			p.failOver(s)
		}
		switch {
		case unresponsive && c.server() != s && !c.last() && c.waitedEnough(s, checks):
			if reply, e := m.Cancel(f); reply != nil || e != nil {
				return reply, e
			}
			return nil, s.errNoResponse()
		case c.ID == nil:
			if reply, e, done := p.hedge(ctx, s, m, f, deadline, call, checks); done {
				return reply, e
			}
		}
		reply, e, inFlight = m.Wait(ctx, f, wire.Remaining(deadline), checkInterval)
	}
	return reply, e
}

func (s *Server) errNoResponse() *rpcerr.Error {
	return rpcerr.MarkUnknown(&rpcerr.Error{Reason: rpcerr.ReasonUnavailable, Message: "no response from " + s.address})
}

// waitedEnough reports whether to abandon an attempt on an unresponsive server.
func (c *Call) waitedEnough(s *Server, checks int) bool {
	if c.ID == nil {
		return s.avoided()
	}
	const first = writeStallIntervals * writeStallTimeout
	return time.Duration(checks)*writeStallTimeout >= retry.Backoff(first, 1024*first, c.n)
}

// hedge sends the read to a second server and returns whichever response arrives first. A client
// hedges only one read at a time, which limits the extra load on a slow cluster. The boolean result
// is false if no usable response has arrived yet; the first request is then still in flight.
func (p *Pool) hedge(
	ctx context.Context, s *Server, m *mux.Mux, f *mux.Flight, deadline time.Time,
	call *almanacv1.StreamCall, round int,
) (*almanacv1.StreamReply, *rpcerr.Error, bool) {
	others := p.Candidates(s)[1:]
	if len(others) == 0 || !p.hedging.CompareAndSwap(false, true) {
		return nil, nil, false
	}
	defer p.hedging.Store(false)
	other := others[round%len(others)]
	ctx, cancel := context.WithTimeout(ctx, hedgeTimeout)
	defer cancel()
	type result struct {
		reply *almanacv1.StreamReply
		err   *rpcerr.Error
	}
	second := make(chan result, 1)
	copied := proto.Clone(call).(*almanacv1.StreamCall)
	go func() {
		reply, e := other.call(ctx, deadline, copied)
		second <- result{reply, e}
	}()
	select {
	case <-f.Done():
		reply, e := m.Outcome(f)
		return reply, e, true
	case a := <-second:
		if a.err != nil && (retry.Idempotent.MayRetry(a.err) || ctx.Err() != nil) {
			return nil, nil, false
		}
		unresponsive := m.Unresponsive(f)
		// Cancel the call to the first server, and discard any response that it has sent in the
		// meantime.
		_, _ = m.Cancel(f)
		if unresponsive {
			s.avoid()
			p.used.CompareAndSwap(s, other)
		}
		return a.reply, a.err, true
	}
}

// unaryReadAttempt makes one attempt of a unary read. If another server is available, the first
// three attempts time out after 250 ms, 1 s and 4 s. These short timeouts keep a frozen server from
// blocking the read.
func (c *Call) unaryReadAttempt(
	ctx context.Context, s *Server, method string, request, response proto.Message,
) *rpcerr.Error {
	timeout := retry.Backoff(hedgeDelay, 16*hedgeDelay, 2*c.n)
	if deadline, ok := ctx.Deadline(); c.n > 2 || c.last() ||
		len(c.Pool.Candidates(s)) == 1 || ok && time.Until(deadline) < timeout {
		return s.Unary(ctx, method, request, response)
	}
	short, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	e := s.Unary(short, method, request, response)
	if e != nil && e.Reason == rpcerr.ReasonDeadline {
		return s.errNoResponse()
	}
	return e
}
