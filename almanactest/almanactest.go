// Package almanactest starts a real Almanac node inside a test's process. The node keeps its data
// in memory, and the test can advance its time, so that an event that is due next week arrives now.
//
// Only the cluster's time jumps. Due times, schedules, retry delays, deduplication windows and
// retention follow it. Ack deadlines, timeouts, time.Now and Event.Lateness follow the machine's
// clock, so compute due times from Server.Now, or use NewEvent.Delay.
//
// Advancing does not wait for subscribers. To test a workflow of several steps, wait for the effect
// of each handler, and then advance again. [Server.AdvanceHandle] does that for one job.
package almanactest

import (
	"context"
	"testing"
	"time"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/server/dev"
)

// Server is a running node. Its methods fail the test on an error, so call them from the test's
// goroutine.
type Server struct {
	t      testing.TB
	node   *dev.Node
	client *client.Client
}

// Start starts a node at the machine's current time. The node stops when the test ends. Any number
// of nodes can run in parallel.
func Start(t testing.TB) *Server {
	t.Helper()
	return StartAt(t, time.Time{})
}

// StartAt is like Start, but the cluster's time begins at the given time, from 2000 to 2200.
func StartAt(t testing.TB, at time.Time) *Server {
	t.Helper()
	n, err := dev.Start(t.Context(), dev.Options{At: at})
	if err != nil {
		t.Fatalf("almanactest: %v", err)
	}
	t.Cleanup(n.Stop)
	c, err := client.Open(t.Context(), client.Options{Endpoints: []string{n.Address()}})
	if err != nil {
		t.Fatalf("almanactest: %v", err)
	}
	t.Cleanup(func() { _ = c.Close() })
	return &Server{t: t, node: n, client: c}
}

// Client returns a client of the node. It is closed when the test ends.
func (s *Server) Client() *client.Client { return s.client }

// Endpoint returns the node's client address, as host:port.
func (s *Server) Endpoint() string { return s.node.Address() }

// Now returns the cluster's time. Between advances, it passes normally.
func (s *Server) Now() time.Time {
	s.t.Helper()
	return s.must(s.node.Now(context.Background()))
}

// Advance moves the cluster's time forward, and returns the new time. It stops at each due time on
// the way, so that a week yields all seven runs of a daily schedule.
func (s *Server) Advance(d time.Duration) time.Time {
	s.t.Helper()
	return s.must(s.node.AdvanceBy(context.Background(), d.Milliseconds()))
}

// AdvanceTo is like Advance, but moves to the given time, which must not be in the cluster's past.
func (s *Server) AdvanceTo(to time.Time) time.Time {
	s.t.Helper()
	return s.must(s.node.AdvanceTo(context.Background(), to.UnixMilli()))
}

// Next advances to the due time of the next pending event. It fails the test if there is none.
func (s *Server) Next() time.Time {
	s.t.Helper()
	return s.must(s.node.Next(context.Background()))
}

func (s *Server) must(ms int64, err error) time.Time {
	s.t.Helper()
	if err != nil {
		s.t.Fatalf("almanactest: %v", err)
	}
	return time.UnixMilli(ms)
}
