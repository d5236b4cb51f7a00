package transport

import (
	"context"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/mux"
	"github.com/almanacdb/almanac/client/internal/retry"
	"github.com/almanacdb/almanac/client/internal/rpcerr"
)

// A slow call may be queued, so the client leaves a server only if that is silent (O1). Any byte is
// a sign of life, because a large request or reply may be in transit. Such bytes also come from a
// node that is cut off from its cluster, which only a probe reveals.

const (
	// A waiting call checks for silence at these intervals.
	readCheckInterval  = 250 * time.Millisecond
	writeCheckInterval = 500 * time.Millisecond
	// avoidAfter is the silence after which a write makes later calls avoid its server.
	avoidAfter = time.Second
	// resendAfter is the silence after which a write is retried on another server. It doubles with
	// each attempt, so that a slow cluster does not receive many duplicate writes.
	resendAfter = 2 * time.Second

	// A node has probeNodeTimeout for a probe. The client waits longer, because the probe may be
	// behind its requests.
	probeNodeTimeout = 2 * time.Second
	probeTimeout     = 5 * time.Second
	probePause       = 500 * time.Millisecond
)

// silence measures for how long the server of an attempt has shown no sign of life.
type silence struct {
	server    *Server // nil before the first attempt
	meter     ByteMeter
	responses uint64 // Server.responses at the last check
	length    time.Duration
	checked   bool
}

func (s *Server) watchSilence() silence {
	return silence{server: s, meter: s.Meter(), responses: s.responses.Load()}
}

// checkSilence must be called at the given interval. It reports whether that interval was silent.
func (c *Call) checkSilence(interval time.Duration) bool {
	v := &c.silence
	if v.server.responses.Load() == v.responses {
		c.Pool.probe(v.server)
	}
	v.checked = true
	v.length += interval
	if v.broken() {
		v.length = 0
	}
	return v.length > 0
}

// broken reports whether the server has shown a sign of life since the last call.
func (v *silence) broken() bool {
	s, before := v.server, v.responses
	v.responses = s.responses.Load()
	arriving := v.meter.Read() > 0 && !s.Proxied.Load() // A proxy sends bytes of its own.
	return (arriving || v.responses != before) && !s.cutOff.Load()
}

// showsLife reports whether the server s has been responsive at the end of the attempt.
func (v *silence) showsLife(s *Server) bool {
	return v.server == s && ((v.checked && v.length == 0) || v.broken())
}

// checkWrite runs at writeCheckInterval while a write waits. It reports whether to abandon the
// attempt, which it never does if no other server or no retry remains.
func (c *Call) checkWrite(s *Server) (abandon bool) {
	c.checkSilence(writeCheckInterval)
	if c.silence.length < avoidAfter {
		return false
	}
	c.Pool.failOver(s)
	return c.silence.length >= retry.Backoff(resendAfter, 1024*resendAfter, c.n) && c.server() != s && !c.last()
}

func (s *Server) errNoResponse() *rpcerr.Error {
	return rpcerr.MarkUnknown(&rpcerr.Error{Reason: rpcerr.ReasonUnavailable, Message: "no response from " + s.address})
}

// probe asks a server for a timestamp in the background, which shows that it reaches the cluster.
// As in a half-open circuit breaker, it repeats that until the server is no longer avoided. An
// overloaded server thus soon gets its calls back, whose detours would add to the load.
func (p *Pool) probe(s *Server) {
	if s.live() == nil || !s.probing.CompareAndSwap(false, true) {
		return
	}
	go func() {
		defer s.probing.Store(false)
		if s.failedRecently() && retry.Sleep(p.ctx, readAvoidFor, nil) != nil {
			return
		}
		for m := s.live(); m != nil; m = s.live() {
			reached := reachesCluster(p.ctx, m)
			s.cutOff.Store(!reached)
			if reached && !s.failedRecently() { // The failed call's retry must go elsewhere.
				s.avoidUntil.Store(0)
			}
			if retry.Sleep(p.ctx, probePause, nil) != nil || (reached && !s.avoided()) {
				return
			}
		}
		s.cutOff.Store(false) // A new stream may reach another node.
	}()
}

// reachesCluster sends one probe. A rejection, such as that of a rate limit, counts as a success.
func reachesCluster(ctx context.Context, m *mux.Mux) bool {
	begin := &almanacv1.StreamCall_Begin{Begin: new(almanacv1.BeginRequest)}
	f, e := m.Begin(ctx, probeNodeTimeout, &almanacv1.StreamCall{Request: begin})
	if e == nil {
		_, e, _ = m.Wait(ctx, f, probeTimeout, 0)
	}
	return e == nil || (e.Reason != rpcerr.ReasonDeadline && !retry.ShouldFailOver(e))
}
