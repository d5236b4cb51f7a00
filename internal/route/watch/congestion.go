package watch

import (
	"slices"

	"github.com/almanacdb/almanac/internal/statemachine/feed"
)

// sizeClass limits the updates of similar size that clients have not received yet. Slow clients of
// large revisions therefore do not delay smaller updates.
type sizeClass struct {
	index        int // 0 is the class of the smallest updates, which has no limit
	sendingBytes int
	waiting      []*Stream // streams that wait for room in the class, or for an overdraft
}

const sizeClasses = 4

// classOf returns the class of an update. By default, the classes end at 32 KiB, 256 KiB and 2 MiB.
func (h *Hub) classOf(bytes int) *sizeClass {
	i := 0
	for limit := h.opts.MaxUnsentBytes / 32; bytes > limit && i < sizeClasses-1; limit *= 8 {
		i++
	}
	return &h.classes[i]
}

func (h *Hub) congested(c *sizeClass) bool {
	return c.index > 0 && h.opts.Unsent != nil && int64(c.sendingBytes) >= h.opts.Unsent.Limit()/2
}

// Congested reports whether watches wait for other clients to receive their updates. The caller
// should then disconnect the clients that do not read.
func (h *Hub) Congested() bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	return slices.ContainsFunc(h.classes[:], func(c sizeClass) bool { return len(c.waiting) > 0 && h.congested(&c) })
}

// await makes the stream try again once the class has room, and the node can grant an overdraft.
func (s *Stream) await(c *sizeClass) {
	if !s.waiting[c.index] {
		s.waiting[c.index] = true
		c.waiting = append(c.waiting, s)
	}
}

// resumeWaiting gives the streams that wait for memory their turn.
func (h *Hub) resumeWaiting() {
	for i := range h.classes {
		c := &h.classes[i]
		for len(c.waiting) > 0 && h.overdrafts < maxOverdrafts && !h.congested(c) {
			// The stream stays first in the queue during its turn, which entitles it to an
			// overdraft.
			s := c.waiting[0]
			s.startCatchUps()
			s.wake()
			c.waiting = dropFirst(c.waiting)
			s.waiting[i] = false
		}
	}
}

// setSending sets the size of the update that the caller is sending.
func (s *Stream) setSending(bytes int) {
	s.unsentBytes += bytes - s.sendingBytes
	s.hub.classOf(s.sendingBytes).sendingBytes -= s.sendingBytes
	s.hub.classOf(bytes).sendingBytes += bytes
	s.sendingBytes = bytes
}

// leastBytes returns the size of the smallest update with which the watch can continue, as far as
// it has read that update.
func (w *Watch) leastBytes() int {
	p := w.first()
	switch {
	case p == nil:
		return 0
	case w.Fragments:
		return p.queue[0].Size(w.WithPrev)
	}
	return w.revisionBytes(p.queue[0].ModRevision, (*feed.Change).Size)
}

// class returns the size class that the watch's next update is known to need.
func (w *Watch) class() *sizeClass {
	return w.stream.hub.classOf(max(w.leastBytes(), w.discardedBytes))
}

// discard drops the changes of a part that catches up, if memory is short and the watch could not
// send them yet. The part reads them again when their class has room.
func (p *part) discard() bool {
	w := p.watch
	h := w.stream.hub
	w.discardedBytes = 0 // so that the class below depends only on the queued changes
	if len(p.queue) == 0 || !h.opts.Unsent.Full() || !h.congested(w.class()) {
		return false
	}
	w.discardedBytes = w.leastBytes()
	for _, c := range p.queue {
		w.countUnsent(-c.Size(w.WithPrev))
	}
	// The part goes back to its first unsent change, so it neither skips nor repeats one.
	p.next = p.queue[0].Position()
	p.queue = nil
	w.stream.account()
	return true
}

// updateBytes returns the size limit of the watch's next update, or 0 if the update must wait. The
// first revision is not subject to the limit, unless the client accepts fragments.
func (w *Watch) updateBytes() int {
	s := w.stream
	h := s.hub
	limit := h.opts.MaxUnsentBytes
	allFit := w.unsentBytes <= limit
	staysWithinLimit := allFit || w.Fragments
	if staysWithinLimit && !h.congested(h.classOf(min(w.unsentBytes, limit))) {
		return limit
	}
	if smallest := h.classOf(w.leastBytes()); h.congested(smallest) {
		s.await(smallest)
		return 0
	}
	if allFit || h.congested(h.classOf(limit)) {
		return s.minBytes() // a larger update could fall into a congested class
	}
	return limit
}
