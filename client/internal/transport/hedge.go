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

const (
	// hedgeTimeout limits how long a hedged read waits for the second server. After this timeout,
	// the client may hedge the read to yet another server.
	hedgeTimeout = time.Second
	// Each read earns one credit, and a hedge costs hedgeCost unless its server is silent. A server
	// that is slow but responds is probably overloaded, and hedges would add to the load.
	hedgeCost      = 50
	maxHedgeCredit = 4 * hedgeCost
)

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
	p := c.Pool
	if c.ID != nil {
		if e := p.requests.assign(ctx, deadline, s, m, MinLevel, c.ID); e != nil {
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
	c.silence = s.watchSilence()
	f, e := s.begin(ctx, m, left, call)
	if e != nil {
		return nil, e
	}
	if c.ID == nil {
		return c.awaitRead(ctx, s, m, f, deadline, call)
	}
	for {
		reply, e, inFlight := m.Wait(ctx, f, wire.Remaining(deadline), writeCheckInterval)
		if !inFlight {
			return reply, e
		}
		if c.checkWrite(s) {
			return abandon(s, m, f)
		}
	}
}

func (c *Call) awaitRead(
	ctx context.Context, s *Server, m *mux.Mux, f *mux.Flight, deadline time.Time, call *almanacv1.StreamCall,
) (*almanacv1.StreamReply, *rpcerr.Error) {
	if c.Pool.hedgeCredit.Load() < maxHedgeCredit {
		c.Pool.hedgeCredit.Add(1)
	}
	for round := 1; ; round++ {
		reply, e, inFlight := m.Wait(ctx, f, wire.Remaining(deadline), readCheckInterval)
		if !inFlight {
			return reply, e
		}
		silent := c.checkSilence(readCheckInterval)
		if silent && s.avoided() && c.server() != s && !c.last() {
			return abandon(s, m, f)
		}
		if reply, e, done := c.hedge(ctx, s, m, f, deadline, call, round); done {
			return reply, e
		}
	}
}

// abandon ends an attempt on a silent server, unless its response has arrived in the meantime.
func abandon(s *Server, m *mux.Mux, f *mux.Flight) (*almanacv1.StreamReply, *rpcerr.Error) {
	if reply, e := m.Cancel(f); reply != nil || e != nil {
		return reply, e
	}
	return nil, s.errNoResponse()
}

// hedge sends the read to a second server and returns whichever response arrives first. A client
// hedges only one read at a time, and within a budget. The boolean result is false if no usable
// response has arrived yet; the first request is then still in flight.
func (c *Call) hedge(
	ctx context.Context, s *Server, m *mux.Mux, f *mux.Flight, deadline time.Time,
	call *almanacv1.StreamCall, round int,
) (*almanacv1.StreamReply, *rpcerr.Error, bool) {
	p, silent := c.Pool, c.silence.length > 0
	if !silent && p.hedgeCredit.Load() < hedgeCost {
		return nil, nil, false
	}
	others := p.Candidates(s)[1:]
	if len(others) == 0 || !p.hedging.CompareAndSwap(false, true) {
		return nil, nil, false
	}
	defer p.hedging.Store(false)
	if !silent {
		p.hedgeCredit.Add(-hedgeCost)
	}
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
		unresponsive := silent && !c.silence.broken()
		// Cancel the call to the first server, and discard any response that it has sent in the
		// meantime.
		_, _ = m.Cancel(f)
		if unresponsive {
			s.avoid()
			p.probe(s)
			p.used.CompareAndSwap(s, other)
		}
		return a.reply, a.err, true
	}
}
