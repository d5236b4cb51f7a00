package watch

import (
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/feed"
)

// This file schedules the requests with which parts catch up. It keeps the memory of unsent changes
// bounded, although a watch can send nothing until it holds a whole revision.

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

// catchUp queues a request for the part's next changes.
func (p *part) catchUp() {
	s, id := p.watch.stream, base.RangeID(0)
	if rt, ok := s.hub.opts.Router.CachedRoute(p.span.Start); ok {
		id = rt.Desc.Range
	}
	i := slices.IndexFunc(s.lanes, func(l *lane) bool { return l.id == id })
	if i < 0 {
		i, s.lanes = len(s.lanes), append(s.lanes, &lane{id: id, stream: s})
	}
	s.lanes[i].queue = append(s.lanes[i].queue, p)
	s.startCatchUps()
}

// startCatchUps starts the queued requests, as far as the limits allow.
func (s *Stream) startCatchUps() {
	s.lanes = slices.DeleteFunc(s.lanes, func(l *lane) bool { return len(l.queue) == 0 && l.inFlight == 0 })
	if s.full() || s.hub.opts.Unsent.Full() {
		s.overdraw()
		return
	}
	s.endOverdraft()
	for s.inFlight < maxCatchUps {
		i := slices.IndexFunc(s.lanes, func(l *lane) bool { return len(l.queue) > 0 && l.inFlight < maxRangeCatchUps })
		if i < 0 {
			return
		}
		l := s.lanes[i]
		p := l.queue[0]
		if w := p.watch; w.discardedBytes > 0 && !w.ended && s.hub.congested(w.class()) {
			s.await(w.class())
			return
		}
		l.queue[0], l.queue = nil, l.queue[1:]
		switch {
		case p.watch.ended:
		case !p.watch.needs(p):
			p.paused = true
		default:
			s.lanes = append(slices.Delete(s.lanes, i, i+1), l)
			p.read(l)
		}
	}
}

// replyBytes returns the size of the reply that the part requests. Each reply may cost a scan of
// the range, so replies are large, unless the watch merges many ranges or memory is short.
func (p *part) replyBytes() int {
	w := p.watch
	s, h := w.stream, w.stream.hub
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

func (p *part) read(l *lane) {
	w, maxBytes := p.watch, p.replyBytes()
	s, h := w.stream, w.stream.hub
	// A request that closes the range also sees the latest GC threshold, and notices a replica that
	// lags.
	req := wire.ChangesRequest{
		Span: p.span, From: p.next, MaxBytes: uint32(maxBytes), WithPrev: w.WithPrev,
		New: p.isNew && !w.Resumed, Close: p.isNew,
	}
	began := h.opts.Store.Clock().Coarse()
	count := func(n int) { s.inFlight, l.inFlight, w.inFlight = s.inFlight+n, l.inFlight+n, w.inFlight+n }
	count(1)
	h.requestedBytes += maxBytes
	end := func(bool) {}
	if s.overdraft == w {
		end = s.limitOverdraft(l.id)
	}
	h.read(catchUpTimeout, req, func(reply *wire.Changes, err error) {
		h.requestedBytes -= maxBytes
		responded := err == nil || permanent(err) || fault.KindOf(err) == fault.WrongRange
		if end(!responded); responded || w.ended {
			count(-1)
			p.received(reply, err)
			s.startCatchUps()
			return
		}
		if p.failingSince == 0 {
			p.failingSince = began
		}
		if h.opts.Store.Clock().Coarse().Sub(p.failingSince) >= StallTimeout {
			s.stall()
		}
		if s.overdraft == w {
			s.endOverdraft()
		}
		h.after(retryDelay, func() {
			count(-1)
			p.catchUp()
		})
	})
}

func (p *part) received(reply *wire.Changes, err error) {
	w := p.watch
	h := w.stream.hub
	p.failingSince = 0
	switch {
	case w.ended:
	case fault.KindOf(err) == fault.WrongRange:
		for p != nil {
			rest := p.cut()
			p.catchUp()
			p = rest
		}
	case err != nil:
		w.fail(err, 0)
	case reply.Oldest != 0, w.From > 1 && w.From < w.Since:
		oldest := max(reply.Oldest, w.Since).Ceil()
		w.fail(fault.New(fault.Compacted,
			"the watch needs revision %d, which precedes the keyspace's history; "+
				"the oldest revision to watch from is %d", uint64(p.next.At), uint64(oldest)).
			WithRemedy("read the keys again, and watch from the revision after that read"), oldest)
	default:
		for i := range reply.List {
			p.add(&sharedChange{source: &reply.List[i]})
		}
		more := reply.More && p.next.Before(reply.Next) // the reader does the waiting for a large delete
		p.next, p.isNew = feed.Later(p.next, reply.Next), false
		if w.stream.account(); p.discard() || more || len(p.queue) > 0 && w.full() || !h.join(p) {
			p.catchUp()
		}
		w.refresh()
	}
}
