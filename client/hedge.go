package client

import (
	"context"
	"time"

	"google.golang.org/protobuf/proto"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

// These are how long a call waits for its reply before the client acts.
const (
	hedgeDelay        = 250 * time.Millisecond // the client also asks another endpoint
	writeStallTimeout = time.Second            // later calls go elsewhere if the endpoint is silent
	// writeStallIntervals is for how many times writeStallTimeout a write stays with a silent endpoint, before
	// the client repeats it elsewhere. It doubles with each attempt, so that a slow cluster does
	// not get many writes twice.
	writeStallIntervals = 2
)

// hedgeTimeout limits how long a read waits for a second server. After that it may ask another one.
const hedgeTimeout = time.Second

// streamAttempt makes one call on a stream of s. If the endpoint is silent for too long, for example because
// its machine is frozen, later calls go elsewhere. ask repeats a read at another endpoint while it
// waits, and gives it up once others found the endpoint silent too. It gives up a write, because
// only one answer to it may count. It never gives up the last attempt.
func (a *attempts) streamAttempt(
	ctx context.Context, s *server, m *mux, deadline time.Time, call *almanacv1.StreamCall,
) (*almanacv1.StreamReply, *Error) {
	c, checkInterval := a.c, hedgeDelay
	if a.id != nil {
		checkInterval = writeStallTimeout
		if e := c.requests.assign(ctx, deadline, m, a.id); e != nil {
			return nil, e
		}
	}
	left := remaining(deadline)
	if e := expired(ctx, left); e != nil {
		return nil, e
	}
	if a.to == Auto && a.id == nil {
		s.load.reads.Add(1)
		defer s.load.end(time.Now())
	}
	f, e := m.begin(left, call)
	if e != nil {
		return nil, e
	}
	reply, e, inFlight := m.wait(ctx, f, remaining(deadline), checkInterval)
	for checks := 1; inFlight; checks++ {
		unresponsive := m.unresponsive(f)
		if a.id != nil && unresponsive {
			c.failOver(s)
		}
		switch {
		case unresponsive && a.server() != s &&
			!a.last() && (a.id == nil && s.avoided() || a.id != nil && checks >= writeStallIntervals<<min(a.n, 10)):
			if m.abandon(f, context.Canceled) == nil {
				return m.outcome(f)
			}
			m.release(f)
			return nil, &Error{Reason: ReasonUnavailable, Message: "no answer came from " + s.address, lost: true}
		case a.id == nil:
			if reply, e, done := c.hedge(ctx, s, m, f, deadline, call, checks); done {
				return reply, e
			}
		}
		reply, e, inFlight = m.wait(ctx, f, remaining(deadline), checkInterval)
	}
	return reply, e
}

// hedge asks a second server and takes the answer that comes first. Only one read of a client
// does this at a time, so that slow servers get little extra work. It returns false if the
// first answer is still to come.
func (c *Client) hedge(
	ctx context.Context, s *server, m *mux, f *flight, deadline time.Time, call *almanacv1.StreamCall, round int,
) (*almanacv1.StreamReply, *Error, bool) {
	others := c.candidates(s)[1:]
	if len(others) == 0 || !c.hedging.CompareAndSwap(false, true) {
		return nil, nil, false
	}
	defer c.hedging.Store(false)
	other := others[round%len(others)]
	ctx, cancel := context.WithTimeout(ctx, hedgeTimeout)
	defer cancel()
	type result struct {
		reply *almanacv1.StreamReply
		err   *Error
	}
	second := make(chan result, 1)
	copied := proto.Clone(call).(*almanacv1.StreamCall)
	go func() {
		reply, e := other.call(ctx, deadline, copied)
		second <- result{reply, e}
	}()
	select {
	case <-f.done:
		reply, e := m.outcome(f)
		return reply, e, true
	case a := <-second:
		if a.err != nil && (idempotent.mayRetry(a.err) || ctx.Err() != nil) {
			return nil, nil, false
		}
		unresponsive := m.unresponsive(f)
		// it does not matter if the first call was answered: the second answer is as good
		_ = m.abandon(f, context.Canceled)
		m.release(f)
		if unresponsive {
			s.avoid()
			c.used.CompareAndSwap(s, other)
		}
		return a.reply, a.err, true
	}
}

// call connects if necessary and makes one call.
func (s *server) call(
	ctx context.Context, deadline time.Time, call *almanacv1.StreamCall,
) (*almanacv1.StreamReply, *Error) {
	m := s.live()
	if m == nil {
		if e := s.connected(ctx); e != nil {
			return nil, e
		}
		var e *Error
		if m, e = s.openStream(); e != nil {
			return nil, e
		}
	}
	left := remaining(deadline)
	f, e := m.begin(left, call)
	if e != nil {
		return nil, e
	}
	reply, e, _ := m.wait(ctx, f, left, 0)
	return reply, e
}

// unaryReadAttempt makes one attempt of a unary read. The endpoint may be frozen, so as long as there is
// another one, the first attempts are short: 250 ms, 1 s, 4 s.
func (a *attempts) unaryReadAttempt(ctx context.Context, s *server, method string, request, response proto.Message) *Error {
	timeout := hedgeDelay << (2 * a.n)
	if deadline, ok := ctx.Deadline(); a.n > 2 || a.last() ||
		len(a.c.candidates(s)) == 1 || ok && time.Until(deadline) < timeout {
		return s.unary(ctx, method, request, response)
	}
	short, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	e := s.unary(short, method, request, response)
	if e != nil && e.Reason == ReasonDeadline {
		return &Error{Reason: ReasonUnavailable, Message: "no answer came from " + s.address, lost: true}
	}
	return e
}
