package watch

import (
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
)

const (
	// maxOverdrafts limits the watches of a node that read although memory is short.
	maxOverdrafts = 2
	// overdueAfter is how long a request may keep an overdraft from the node's other watches.
	overdueAfter = 250 * time.Millisecond
)

// overdueRange is a range that has not responded to a request with an overdraft, and may be down.
// It gets no further overdraft until such requests have ended.
type overdueRange struct {
	requests int
	parked   []*lane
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

func (s *Stream) endOverdraft() {
	if s.overdraft != nil {
		s.overdraft = nil
		s.hub.overdrafts--
	}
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
