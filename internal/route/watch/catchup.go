package watch

import (
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/feed"
)

// This file schedules the requests with which parts catch up. It keeps the memory of unsent changes
// bounded, although a watch can send nothing until it holds a whole revision.

const (
	// catchUpTimeout is the timeout of a request that may have to scan a range.
	catchUpTimeout = 5 * time.Second
	// maxCatchUps limits the requests that the parts of one stream have in flight for themselves.
	maxCatchUps = 4
	// maxOverdrafts limits the watches of a node that read although their streams are full.
	maxOverdrafts = 2
)

// catchUp queues a request for the part's next changes.
func (p *part) catchUp() {
	s := p.watch.stream
	s.catchUps = append(s.catchUps, p)
	s.startCatchUps()
}

// startCatchUps starts the queued requests, as far as the limits allow.
func (s *Stream) startCatchUps() {
	if s.full() {
		if s.inFlight == 0 {
			s.overdraw()
		}
		return
	}
	s.endOverdraft()
	limit := maxCatchUps
	if s.hub.opts.Unsent.Full() {
		limit = 1
	}
	for len(s.catchUps) > 0 && s.inFlight < limit {
		p := s.catchUps[0]
		s.catchUps[0], s.catchUps = nil, s.catchUps[1:]
		switch {
		case p.watch.ended:
		case !p.watch.needs(p):
			p.paused = true
		default:
			p.read()
		}
	}
}

// overdraw lets one watch of a full stream read until it can send an update. Otherwise watches that
// each hold a piece of a revision would wait for each other's memory forever.
func (s *Stream) overdraw() {
	h := s.hub
	find := func(w *Watch) int {
		return slices.IndexFunc(s.catchUps, func(p *part) bool {
			return (w == nil || p.watch == w) && !p.watch.ended && p.watch.waitsFor(p)
		})
	}
	i := -1
	if s.overdraft != nil {
		i = find(s.overdraft)
	}
	if i < 0 {
		if s.endOverdraft(); s.fragmented == nil && (len(s.ready) > 0 || s.sendingBytes > 0) {
			return // the client frees memory
		}
		if i = find(s.fragmented); i < 0 {
			return
		}
		if h.overdrafts == maxOverdrafts || len(h.overdraftQueue) > 0 && h.overdraftQueue[0] != s {
			if !s.awaitsOverdraft {
				s.awaitsOverdraft, h.overdraftQueue = true, append(h.overdraftQueue, s)
			}
			return
		}
		s.overdraft = s.catchUps[i].watch
		h.overdrafts++
	}
	p := s.catchUps[i]
	s.catchUps = slices.Delete(s.catchUps, i, i+1)
	p.read()
}

func (s *Stream) endOverdraft() {
	if s.overdraft != nil {
		s.overdraft = nil
		s.hub.overdrafts--
	}
}

// grantOverdrafts gives the waiting streams their turn.
func (h *Hub) grantOverdrafts() {
	for len(h.overdraftQueue) > 0 && h.overdrafts < maxOverdrafts {
		s := h.overdraftQueue[0]
		s.startCatchUps()
		h.overdraftQueue[0], h.overdraftQueue, s.awaitsOverdraft = nil, h.overdraftQueue[1:], false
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

func (p *part) read() {
	w, maxBytes := p.watch, p.replyBytes()
	s, h := w.stream, w.stream.hub
	// A request that closes the range also sees the latest GC threshold, and notices a replica that
	// lags.
	req := wire.ChangesRequest{
		Span: p.span, From: p.next, MaxBytes: uint32(maxBytes), WithPrev: w.WithPrev, New: p.isNew, Close: p.isNew,
	}
	began := h.opts.Store.Clock().Coarse()
	s.inFlight, h.requestedBytes = s.inFlight+1, h.requestedBytes+maxBytes
	h.read(catchUpTimeout, req, func(reply *wire.Changes, err error) {
		h.requestedBytes -= maxBytes
		if err == nil || w.ended || permanent(err) || fault.KindOf(err) == fault.WrongRange {
			s.inFlight--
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
		s.endOverdraft()
		h.after(retryDelay, func() {
			s.inFlight--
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
	case reply.Oldest != 0:
		w.fail(fault.New(fault.Compacted,
			"the watch needs revision %d, which has been compacted; the oldest revision to watch from is %d",
			uint64(p.next.At), uint64(reply.Oldest)).
			WithRemedy("read the keys again, and watch from the revision after that read"), reply.Oldest)
	default:
		for i := range reply.List {
			p.add(&reply.List[i])
		}
		p.next, p.isNew = feed.Later(p.next, reply.Next), false
		if w.stream.account(); reply.More || len(p.queue) > 0 && w.full() || !h.join(p) {
			p.catchUp()
		}
		w.refresh()
	}
}
