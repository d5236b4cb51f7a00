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
	// maxOverdrafts limits the watches of a node that read although memory is short.
	maxOverdrafts = 2
	// overdueAfter is how long a request may keep an overdraft from the node's other watches.
	overdueAfter = 250 * time.Millisecond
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

// overdueRange is a range that has not responded to a request with an overdraft, and may be down.
// It gets no further overdraft until such requests have ended.
type overdueRange struct {
	requests int
	parked   []*lane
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

// overdraw lets one watch read until it can send an update, although memory is short. Otherwise
// watches that each hold a piece of a revision would wait for each other's memory forever.
func (s *Stream) overdraw() {
	h := s.hub
	if s.overdraft != nil && s.overdraft.inFlight > 0 {
		return
	}
	var l *lane
	var i int
	if s.overdraft != nil && !h.congested(s.overdraft.class()) {
		l, i = s.findAwaited(s.overdraft)
	}
	if l == nil {
		if s.endOverdraft(); s.fragmented == nil && (len(s.ready) > 0 || s.sendingBytes > 0) {
			return // the client frees memory
		}
		if l, i = s.findAwaited(s.fragmented); l == nil {
			return
		}
		c := l.queue[i].watch.class()
		if h.overdrafts >= maxOverdrafts || h.congested(c) || len(c.waiting) > 0 && c.waiting[0] != s {
			s.await(c)
			return
		}
		s.beginOverdraft(l.queue[i].watch)
	}
	p := l.queue[i]
	l.queue = slices.Delete(l.queue, i, i+1)
	p.read(l)
}

// findAwaited returns the place of a queued part without which its watch cannot send, and whose
// range is free. If w is not nil, the part must belong to that watch.
func (s *Stream) findAwaited(w *Watch) (*lane, int) {
	awaited := func(p *part) bool { return (w == nil || p.watch == w) && !p.watch.ended && p.watch.waitsFor(p) }
	for _, l := range s.lanes {
		if l.inFlight > 0 {
			continue
		}
		if o := s.hub.overdue[l.id]; o != nil {
			if !l.parked {
				l.parked, o.parked = true, append(o.parked, l)
			}
		} else if i := slices.IndexFunc(l.queue, awaited); i >= 0 {
			return l, i
		}
	}
	return nil, 0
}

func (s *Stream) beginOverdraft(w *Watch) {
	s.overdraft = w
	s.hub.overdrafts++
}

// limitOverdraft suspends the stream's overdraft if its request takes too long. The caller must
// call the result when the request ends.
func (s *Stream) limitOverdraft(id base.RangeID) (end func(failed bool)) {
	h, w := s.hub, s.overdraft
	var o *overdueRange
	ended := false
	timer := h.after(overdueAfter, func() {
		if ended {
			return
		}
		if o = h.overdue[id]; o == nil {
			o = &overdueRange{}
			h.overdue[id] = o
		}
		if o.requests++; s.overdraft == w {
			s.endOverdraft()
			s.startCatchUps()
		}
	})
	return func(failed bool) {
		timer.Stop()
		if ended = true; o == nil {
			return
		}
		if !failed && s.overdraft == nil { // the watch must finish before others start on the range
			s.beginOverdraft(w)
		}
		if o.requests--; o.requests > 0 {
			return
		}
		delete(h.overdue, id)
		for _, l := range o.parked {
			l.parked = false
			if l.stream.await(h.classOf(0)); failed {
				l.stream.stall()
			}
		}
	}
}

func (s *Stream) endOverdraft() {
	if s.overdraft != nil {
		s.overdraft = nil
		s.hub.overdrafts--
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
