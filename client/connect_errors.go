package client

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
	server *server
	err    *Error
}

// unreachable is the state of a call that cannot connect to any server.
type unreachable struct {
	since    time.Time // zero while a server is reachable
	notified bool      // Options.Trying has been called
}

// reach connects to a server and returns it. It tries the server `first` before any other. If that
// connection fails or is slow, reach also dials the other servers, with a short delay between
// dials. The server that connects soonest becomes the default server.
func (a *attempts) reach(ctx context.Context, first *server) (*server, *Error) {
	if first.conn.GetState() == connectivity.Ready {
		first.noteReady()
		a.unreachable.since = time.Time{}
		return first, nil
	}
	return a.dial(ctx, a.c.candidates(first))
}

func (s *server) noteReady() {
	if !s.worked.Load() { // Every call comes here, and a read does not contend.
		s.worked.Store(true)
	}
}

// dial connects to one of the candidates, and prefers the earlier ones.
func (a *attempts) dial(ctx context.Context, candidates []*server) (*server, *Error) {
	first := candidates[0]
	if a.unreachable.since.IsZero() {
		a.unreachable.since = time.Now()
	}
	within, cancel := context.WithDeadline(ctx, a.unreachable.since.Add(a.connectFor(ctx)))
	defer cancel()
	next := time.NewTimer(0) // fires when it is time to dial the next candidate
	defer next.Stop()
	quiet := time.NewTimer(time.Until(a.unreachable.since.Add(quietFor)))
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
			a.notifyTrying(candidates)
		case r := <-results:
			if r.err == nil {
				a.unreachable = unreachable{}
				if r.server != first {
					a.c.used.CompareAndSwap(first, r.server)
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
func (a *attempts) notifyTrying(candidates []*server) {
	if a.unreachable.notified || a.c.opts.Trying == nil {
		return
	}
	a.unreachable.notified = true
	var addresses []string
	for _, s := range candidates {
		addresses = append(addresses, s.address)
	}
	a.c.opts.Trying(addresses)
}

// joinDialErrors combines the connection errors of several servers into one error. The combined
// error is retryable unless all failures are permanent. A failure is permanent if, for example, a
// program other than Almanac listens at the address.
func joinDialErrors(failures []reached) *Error {
	e := *failures[0].err
	messages := make([]string, len(failures))
	for i, f := range failures {
		messages[i] = f.err.Message
		if f.err.Reason == ReasonUnavailable {
			e.Reason, e.Remedy = f.err.Reason, f.err.Remedy
			rpcerr.MarkNotSent(&e)
		}
	}
	e.Message = strings.Join(messages, "; ")
	return &e
}

// connected waits until the client is connected to the server. It returns an error if the
// connection fails or ctx ends.
func (s *server) connected(ctx context.Context) *Error {
	for {
		state := s.conn.GetState()
		switch state {
		case connectivity.Ready:
			s.noteReady()
			return nil
		case connectivity.TransientFailure:
			return s.unreachable(ctx)
		case connectivity.Shutdown:
			return rpcerr.Closed("the client")
		case connectivity.Idle:
			s.conn.Connect()
		}
		if !s.conn.WaitForStateChange(ctx, state) {
			return rpcerr.MarkNotSent(&Error{
				Reason:  ReasonUnavailable,
				Message: "cannot connect to a node at " + s.address + ": connection timed out",
				Remedy:  RemedyUnreachable,
			})
		}
	}
}
