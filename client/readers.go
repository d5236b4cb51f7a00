package client

import (
	"math"
	"math/rand/v2"
	"sync/atomic"
	"time"
)

// readAvoidFor is how long reads go around a node that failed one. Others can serve them meanwhile.
const readAvoidFor = time.Second

// readLoad is how busy a server is with reads that may go to several, and how long it takes.
type readLoad struct {
	reads   atomic.Int64 // under way
	latency atomic.Int64 // an average, in nanoseconds; 0: none has been answered
	frame   atomic.Int64 // number of calls in the frame that will be sent next
}

// end notes that a read is over.
func (p *readLoad) end(began time.Time) {
	p.reads.Add(-1)
	took := p.latency.Load()
	p.latency.Store(max(1, took+(int64(time.Since(began))-took)/8))
}

// server returns the node that a call about a key should go to, if the client knows it and is
// connected to it.
func (r *routes) server(to ReadSource, in place, key []byte) *server {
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

// fewCalls is below how many calls a frame takes in reads that could also go to another server. A
// frame costs the client and the server about as much as ten reads.
const fewCalls = 32

// pickReader returns the less busy of two random servers among the near ones: those that take at most
// twice as long as the fastest. If a small frame is about to leave to a near one, the read joins
// it.
func pickReader(all []*server) (best *server) {
	var few [8]*server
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
			s.load.latency.Store(took - took/64) // so it gets another chance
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

// failedRecently says whether reads still go around the server.
func (s *server) failedRecently() bool {
	until := s.avoidUntil.Load()
	return until != 0 && time.Now().UnixNano() < until-int64(avoidFor-readAvoidFor)
}
