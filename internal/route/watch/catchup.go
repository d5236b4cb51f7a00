package watch

import (
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/feed"
)

// This file schedules the requests with which parts catch up.

const (
	// catchUpTimeout is the timeout of a request that may have to scan a range.
	catchUpTimeout = 5 * time.Second
	// maxCatchUps limits the requests that the parts of one stream have in flight for themselves,
	// and maxRangeCatchUps those to one range.
	maxCatchUps      = 16
	maxRangeCatchUps = 2
)

// lane holds the parts of a stream that catch up in one range. Lanes take turns, so that a range
// that is down does not delay the others.
type lane struct {
	id       base.RangeID // 0 if the range is not known
	queue    []*part
	inFlight int
	parked   bool // the lane is in overdueRange.parked
	stream   *Stream
}

func (l *lane) idle() bool     { return len(l.queue) == 0 && l.inFlight == 0 }
func (l *lane) canStart() bool { return len(l.queue) > 0 && l.inFlight < maxRangeCatchUps }

// catchUp queues a request for the part's next changes.
func (p *part) catchUp() {
	s := p.watch.stream
	var id base.RangeID
	if rt, ok := s.hub.opts.Router.CachedRoute(p.span.Start); ok {
		id = rt.Desc.Range
	}
	l := s.laneOf(id)
	l.queue = append(l.queue, p)
	s.startCatchUps()
}

// laneOf returns the lane of a range, and creates it if necessary.
func (s *Stream) laneOf(id base.RangeID) *lane {
	for _, l := range s.lanes {
		if l.id == id {
			return l
		}
	}
	l := &lane{id: id, stream: s}
	s.lanes = append(s.lanes, l)
	return l
}

// startCatchUps starts the queued requests, as far as the limits allow.
func (s *Stream) startCatchUps() {
	s.lanes = slices.DeleteFunc(s.lanes, (*lane).idle)
	if s.full() || s.hub.opts.Unsent.Full() {
		s.overdraw()
		return
	}
	s.endOverdraft()
	for s.inFlight < maxCatchUps {
		i := slices.IndexFunc(s.lanes, (*lane).canStart)
		if i < 0 {
			return
		}
		l := s.lanes[i]
		p := l.queue[0]
		w := p.watch
		rereads := w.discardedBytes > 0 && !w.ended
		if rereads && s.hub.congested(w.class()) {
			s.await(w.class()) // the part would only discard the same changes again
			return
		}
		l.queue = dropFirst(l.queue)
		switch {
		case w.ended:
		case !w.needs(p):
			p.paused = true
		default:
			s.lanes = append(slices.Delete(s.lanes, i, i+1), l) // the lane has had its turn
			p.read(l)
		}
	}
}

// replyBytes returns the size of the reply that the part requests. Each reply may cost a scan of
// the range, so replies are large, unless the watch merges many ranges or memory is short.
func (p *part) replyBytes() int {
	w := p.watch
	s := w.stream
	h := s.hub
	n := min(2*h.opts.MaxUnsentBytes, 8*h.opts.MaxUnsentBytes/len(w.parts))
	switch pool := h.opts.Unsent; {
	case pool == nil, s.fragmented == w:
	case s.overdraft == w: // doubling reaches the end of a large revision in few scans
		n = min(n, w.unsentBytes)
	default:
		n = min(n, int(pool.Limit()-pool.Used())/2-h.requestedBytes)
	}
	return max(n, s.minBytes())
}

// read requests the part's next changes, and retries until its range responds.
func (p *part) read(l *lane) {
	w := p.watch
	s := w.stream
	h := s.hub
	maxBytes := p.replyBytes()
	// A request that closes the range also sees the latest GC threshold, and notices a replica that
	// lags.
	req := wire.ChangesRequest{
		Span: p.span, From: p.next, MaxBytes: uint32(maxBytes), WithPrev: w.WithPrev,
		New: p.isNew && !w.Resumed, Close: p.isNew,
	}
	began := h.opts.Store.Clock().Coarse()
	p.countInFlight(l, 1)
	h.requestedBytes += maxBytes
	var overdrawn *overdraftRequest
	if s.overdraft == w {
		overdrawn = s.limitOverdraft(l.id)
	}
	h.read(catchUpTimeout, req, func(reply *wire.Changes, err error) {
		h.requestedBytes -= maxBytes
		responded := err == nil || permanent(err) || fault.KindOf(err) == fault.WrongRange
		if overdrawn != nil {
			overdrawn.end(responded)
		}
		if !responded && !w.ended {
			p.retry(l, began)
			return
		}
		p.countInFlight(l, -1)
		p.received(reply, err)
		s.startCatchUps()
	})
}

func (p *part) countInFlight(l *lane, n int) {
	l.inFlight += n
	p.watch.inFlight += n
	p.watch.stream.inFlight += n
}

// retry queues the part again after its range has not responded to a request.
func (p *part) retry(l *lane, began clock.Mono) {
	s := p.watch.stream
	h := s.hub
	if p.failingSince == 0 {
		p.failingSince = began
	}
	if h.opts.Store.Clock().Coarse().Sub(p.failingSince) >= StallTimeout {
		s.stall()
	}
	if s.overdraft == p.watch {
		s.endOverdraft()
	}
	// The request keeps its place in the lane during the delay. Otherwise the lane's other parts
	// would call the failing range without a pause.
	h.after(retryDelay, func() {
		p.countInFlight(l, -1)
		p.catchUp()
	})
}

// received handles the response to a request of the part.
func (p *part) received(reply *wire.Changes, err error) {
	w := p.watch
	p.failingSince = 0
	precedesKeyspace := w.From > 1 && w.From < w.Since
	switch {
	case w.ended:
	case fault.KindOf(err) == fault.WrongRange:
		// The pieces must not join readers, because they may be far behind.
		for p != nil {
			rest := p.cut()
			p.catchUp()
			p = rest
		}
	case err != nil:
		w.fail(err, 0)
	case reply.Oldest != 0 || precedesKeyspace:
		oldest := max(reply.Oldest, w.Since).Ceil()
		w.fail(fault.New(fault.Compacted,
			"the watch needs revision %d, which precedes the keyspace's history; "+
				"the oldest revision to watch from is %d", uint64(p.next.At), uint64(oldest)).
			WithRemedy("read the keys again, and watch from the revision after that read"), oldest)
	default:
		p.accept(reply)
	}
}

// accept queues the changes of a reply. The part then continues by itself, or joins a reader.
func (p *part) accept(reply *wire.Changes) {
	w := p.watch
	for i := range reply.List {
		p.add(&sharedChange{source: &reply.List[i]})
	}
	// During a large delete, replies announce more without advancing. The reader waits for that.
	more := reply.More && p.next.Before(reply.Next)
	// The reply may end within a revision, so only its own position is safe to continue from. A
	// replica that lags reports an earlier one, which must not move the part back.
	p.next = feed.Later(p.next, reply.Next)
	p.isNew = false
	w.stream.account()

	discarded := p.discard()
	waitsForClient := len(p.queue) > 0 && w.full()
	if discarded || more || waitsForClient {
		p.catchUp()
	} else {
		w.stream.hub.joinOrCatchUp(p)
	}
	w.refresh()
}
