package transport

import (
	"context"
	"strings"
	"time"

	"google.golang.org/grpc/connectivity"

	"github.com/almanacdb/almanac/client/internal/rpcerr"
)

const (
	// connectPause is how long the client waits for one endpoint to connect before it also dials
	// the next endpoint.
	connectPause = 200 * time.Millisecond
	// quietFor is how long all nodes must be unreachable before the client calls Options.Trying.
	quietFor = 500 * time.Millisecond
)

// reached is the result of connecting to one server.
type reached struct {
	server *Server
	err    *rpcerr.Error
}

// unreachable is the state of a call that cannot connect to any server.
type unreachable struct {
	since    time.Time // zero while a server is reachable
	notified bool      // Options.Trying has been called
}

// Connect returns a connected server for the call's next attempt.
func (c *Call) Connect(ctx context.Context) (*Server, *rpcerr.Error) { return c.reach(ctx, c.server()) }

// reach connects to a server and returns it. It tries the server `first` before any other. If that
// connection fails or is slow, reach also dials the other servers, with a short delay between
// dials. The server that connects soonest becomes the default server.
func (c *Call) reach(ctx context.Context, first *Server) (*Server, *rpcerr.Error) {
	s, e := c.connectAny(ctx, first)
	// Within an attempt, the wait for the other endpoints would look like the silence of this one.
	if m := c.Pool.Options.membership; e == nil && m.own.Load() == nil && len(c.Pool.endpoints) > 1 {
		e = m.survey(ctx)
	}
	return s, e
}

func (c *Call) connectAny(ctx context.Context, first *Server) (*Server, *rpcerr.Error) {
	if first.Conn.GetState() == connectivity.Ready {
		first.noteReady()
		c.unreachable.since = time.Time{}
		return first, nil
	}
	return c.dial(ctx, c.Pool.Candidates(first))
}

func (s *Server) noteReady() {
	if !s.worked.Load() { // Every call comes here, and a read does not contend.
		s.worked.Store(true)
	}
}

// dial connects to one of the candidates, and prefers the earlier ones.
func (c *Call) dial(ctx context.Context, candidates []*Server) (*Server, *rpcerr.Error) {
	first := candidates[0]
	if c.unreachable.since.IsZero() {
		c.unreachable.since = time.Now()
	}
	within, cancel := context.WithDeadline(ctx, c.unreachable.since.Add(c.connectFor(ctx)))
	defer cancel()
	next := time.NewTimer(0) // fires when it is time to dial the next candidate
	defer next.Stop()
	quiet := time.NewTimer(time.Until(c.unreachable.since.Add(quietFor)))
	defer quiet.Stop()
	results := make(chan reached, len(candidates))
	var failures []reached
	for started := 0; len(failures) < len(candidates); {
		select {
		case <-next.C:
			s := candidates[started]
			started++
			go func() { results <- reached{s, s.connected(within)} }()
			if started < len(candidates) {
				next.Reset(connectPause)
			}
		case <-quiet.C:
			c.notifyTrying(candidates)
		case r := <-results:
			if r.err == nil {
				c.unreachable = unreachable{}
				if r.server != first {
					c.Pool.used.CompareAndSwap(first, r.server)
				}
				return r.server, nil
			}
			failures = append(failures, r)
			if started < len(candidates) {
				next.Reset(0)
			}
		}
	}
	e := joinDialErrors(failures)
	if ctx.Err() != nil {
		e = rpcerr.MarkNotSent(rpcerr.Interrupted(ctx.Err(), e))
	}
	return first, e
}

// notifyTrying passes the candidates' addresses to the callback Options.Trying. It does so only
// once per outage.
func (c *Call) notifyTrying(candidates []*Server) {
	if c.unreachable.notified || c.Pool.Options.Trying == nil {
		return
	}
	c.unreachable.notified = true
	var addresses []string
	for _, s := range candidates {
		addresses = append(addresses, s.address)
	}
	c.Pool.Options.Trying(addresses)
}

// joinDialErrors combines the connection errors of several servers into one error. The combined
// error is retryable unless all failures are permanent. A failure is permanent if, for example, a
// program other than Almanac listens at the address.
func joinDialErrors(failures []reached) *rpcerr.Error {
	e := *failures[0].err
	messages := make([]string, len(failures))
	for i, f := range failures {
		messages[i] = f.err.Message
		if f.err.Reason == rpcerr.ReasonUnavailable {
			e.Reason, e.Remedy = f.err.Reason, f.err.Remedy
			rpcerr.MarkNotSent(&e)
		}
	}
	e.Message = strings.Join(messages, "; ")
	return &e
}

// connected waits until the client is connected to the server. It returns an error if the
// connection fails or ctx ends.
func (s *Server) connected(ctx context.Context) *rpcerr.Error {
	for {
		state := s.Conn.GetState()
		switch state {
		case connectivity.Ready:
			s.noteReady()
			return nil
		case connectivity.TransientFailure:
			return s.unreachable(ctx)
		case connectivity.Shutdown:
			return rpcerr.Closed("the client")
		case connectivity.Idle:
			s.Conn.Connect()
		}
		if !s.Conn.WaitForStateChange(ctx, state) {
			return rpcerr.MarkNotSent(&rpcerr.Error{
				Reason:  rpcerr.ReasonUnavailable,
				Message: "cannot connect to a node at " + s.address + ": connection timed out",
				Remedy:  rpcerr.RemedyUnreachable,
			})
		}
	}
}

// ReadySoon waits briefly for a connection. If that is not ready, its dial continues.
func (s *Server) ReadySoon(ctx context.Context) bool {
	ctx, cancel := context.WithTimeout(ctx, connectPause)
	defer cancel()
	return s.Conn.GetState() != connectivity.TransientFailure && s.connected(ctx) == nil
}
