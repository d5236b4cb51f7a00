package transport

import (
	"math"
	"math/rand/v2"
	"sync/atomic"
	"time"
)

// readAvoidFor is how long the client sends load-balanced reads to other replicas after a node has
// failed.
const readAvoidFor = time.Second

// readLoad tracks the load and the latency of a server, for balancing reads over replicas.
type readLoad struct {
	reads   atomic.Int64 // number of load-balanced reads in flight
	latency atomic.Int64 // moving average, in nanoseconds; 0 before the first response
	frame   atomic.Int64 // number of calls in the frame that will be sent next
}

// end records that a read has completed. The argument `began` is the read's start time.
func (p *readLoad) end(began time.Time) {
	p.reads.Add(-1)
	took := p.latency.Load()
	p.latency.Store(max(1, took+(int64(time.Since(began))-took)/8))
}

// server returns the node that should receive a call for a key. It returns nil if the client does
// not know that node or is not connected to it.
func (r *routes) server(to Source, in place, key []byte) *Server {
	switch to {
	case Leader:
	case Auto:
		if own := find(r.in(in), key); own != nil && len(own.readers) > 0 {
			if s := pickReader(own.readers); s != nil {
				return s
			}
		}
	default:
		if t := r.table.Load(); t != nil {
			if s := t.nodes[uint64(to)]; s != nil && !s.avoided() && s.ready() {
				return s
			}
		}
		return nil
	}
	return r.leader(in, key)
}

// fewCalls defines a small frame: one with fewer than this many calls. A frame is a batch of calls
// that are sent together. A read prefers to join a small frame that is waiting to be sent. That
// saves work, because each frame costs both client and server about as much as ten reads.
const fewCalls = 32

// pickReader chooses the server for a read, or returns nil if none is available. It considers only
// servers whose latency is at most twice that of the fastest server. If one of them has a small
// batch of calls waiting to be sent, pickReader chooses it, so that the read joins the batch.
// Otherwise pickReader picks two of the servers at random and returns the one with less load (the
// power of two choices).
func pickReader(all []*Server) (best *Server) {
	var few [8]*Server
	list, fastest := few[:0], int64(math.MaxInt64/2)
	for _, s := range all {
		if s.failedRecently() || !s.ready() {
			continue
		}
		list = append(list, s)
		fastest = min(fastest, s.load.latency.Load())
	}
	near := list[:0]
	for _, s := range list {
		if took := s.load.latency.Load(); took <= 2*fastest {
			if n := s.load.frame.Load(); n > 0 && n < fewCalls {
				return s
			}
			near = append(near, s)
		} else {
			// Lower this slow server's latency estimate a little, so that it is eventually tried
			// again.
			s.load.latency.Store(took - took/64)
		}
	}
	if len(near) == 0 {
		return nil
	}
	i := rand.IntN(len(near))
	best = near[i]
	if len(near) > 1 {
		if other := near[(i+1+rand.IntN(len(near)-1))%len(near)]; other.load.reads.Load() < best.load.reads.Load() {
			best = other
		}
	}
	return best
}

// failedRecently reports whether the server failed so recently that load-balanced reads must still
// avoid it (see readAvoidFor).
func (s *Server) failedRecently() bool {
	until := s.avoidUntil.Load()
	return until != 0 && time.Now().UnixNano() < until-int64(avoidFor-readAvoidFor)
}
