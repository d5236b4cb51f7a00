package watch

import (
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/route/router"
)

// This file keeps the memory of unsent changes bounded, although a watch can send nothing until it
// holds a whole revision.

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

// park makes a lane try again when the range's overdue requests have ended.
func (o *overdueRange) park(l *lane) {
	if !l.parked {
		l.parked = true
		o.parked = append(o.parked, l)
	}
}

// overdraw lets one watch read until it can send an update, although memory is short. Otherwise
// watches that each hold a piece of a revision would wait for each other's memory forever.
func (s *Stream) overdraw() {
	h := s.hub
	if w := s.overdraft; w != nil {
		if w.inFlight > 0 {
			return // an overdraft covers one request at a time
		}
		if !h.congested(w.class()) {
			l, i := s.findAwaited(w)
			if l != nil {
				l.start(i)
				return
			}
		}
		s.endOverdraft()
	}

	// While the client has updates to receive, it frees memory without an overdraft. That does not
	// hold between fragments, when no other watch may send.
	hasUpdates := len(s.ready) > 0 || s.sendingBytes > 0
	if hasUpdates && s.fragmented == nil {
		return
	}
	l, i := s.findAwaited(s.fragmented)
	if l == nil {
		return
	}
	w := l.queue[i].watch
	c := w.class()
	othersAreFirst := len(c.waiting) > 0 && c.waiting[0] != s
	if h.overdrafts >= maxOverdrafts || h.congested(c) || othersAreFirst {
		s.await(c)
		return
	}
	s.beginOverdraft(w)
	l.start(i)
}

// start sends the request of the part at an index of the queue, ahead of the others.
func (l *lane) start(i int) {
	p := l.queue[i]
	l.queue = slices.Delete(l.queue, i, i+1)
	p.read(l)
}

// findAwaited returns the place of a queued part without which its watch cannot send, and whose
// range is free. If w is not nil, the part must belong to that watch. It parks the lanes of the
// overdue ranges that it passes.
func (s *Stream) findAwaited(w *Watch) (*lane, int) {
	awaited := func(p *part) bool {
		if w != nil && p.watch != w {
			return false
		}
		return !p.watch.ended && p.watch.waitsFor(p)
	}
	for _, l := range s.lanes {
		if l.inFlight > 0 {
			continue
		}
		if o := s.hub.overdue[l.id]; o != nil {
			o.park(l)
			continue
		}
		if i := slices.IndexFunc(l.queue, awaited); i >= 0 {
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

// overdraftRequest is a request in flight that a watch has sent with an overdraft.
type overdraftRequest struct {
	watch   *Watch
	rangeID base.RangeID
	timer   router.Timer
	overdue *overdueRange // set once the request is overdue
	ended   bool
}

// limitOverdraft suspends the stream's overdraft if its request takes too long. The caller must
// call the result's method `end` when the request ends.
func (s *Stream) limitOverdraft(id base.RangeID) *overdraftRequest {
	q := &overdraftRequest{watch: s.overdraft, rangeID: id}
	q.timer = s.hub.after(overdueAfter, q.markOverdue)
	return q
}

// markOverdue returns the overdraft, so that a range that is down does not stop the watches of
// other ranges.
func (q *overdraftRequest) markOverdue() {
	if q.ended {
		return // the timer was stopped while this callback waited for the lock
	}
	s := q.watch.stream
	h := s.hub
	if h.overdue[q.rangeID] == nil {
		h.overdue[q.rangeID] = &overdueRange{}
	}
	q.overdue = h.overdue[q.rangeID]
	q.overdue.requests++
	if s.overdraft == q.watch {
		s.endOverdraft()
		s.startCatchUps()
	}
}

func (q *overdraftRequest) end(responded bool) {
	q.timer.Stop()
	q.ended = true
	if q.overdue == nil {
		return
	}
	s := q.watch.stream
	h := s.hub
	if responded && s.overdraft == nil {
		// The reply already occupies memory, so the watch must finish before others start on the
		// range. This may exceed maxOverdrafts.
		s.beginOverdraft(q.watch)
	}
	q.overdue.requests--
	if q.overdue.requests > 0 {
		return
	}
	delete(h.overdue, q.rangeID)
	for _, l := range q.overdue.parked {
		l.parked = false
		l.stream.await(h.classOf(0)) // this class is never congested, so only an overdraft is awaited
		if !responded {
			l.stream.stall() // a parked lane sends no request that could notice the failure
		}
	}
}
