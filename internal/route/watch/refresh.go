package watch

import (
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/feed"
)

// refreshDelayPerPart is several times the time that a refresh spends on a part, so that postponed
// refreshes leave the lock free most of the time.
const refreshDelayPerPart = 500 * time.Nanosecond

// refreshSoon calls refresh once no further report of a reader is expected, or else after a short
// delay. A refresh visits all parts, so one for each report would take quadratic time.
func (w *Watch) refreshSoon() {
	h := w.stream.hub
	if w.expected == 0 || len(w.parts) == 1 {
		w.refresh()
		return
	}
	if w.stream.account(); w.postponed {
		return
	}
	if w.postponed, h.postponed = true, append(h.postponed, w); len(h.postponed) > 1 {
		return
	}
	h.after(minCloseDelay+time.Duration(h.parts)*refreshDelayPerPart, func() {
		list := h.postponed
		h.postponed = nil
		for _, w := range list {
			w.postponed = false
			w.refresh()
		}
	})
}

// refresh acts on a change of the watch's queues or positions.
func (w *Watch) refresh() {
	if w.ended {
		return
	}
	s := w.stream
	s.account()
	first, frontier := w.first(), w.frontier()
	awaited := base.Timestamp(0)
	if first != nil {
		if w.oversized(first.queue[0].ModRevision) {
			return
		}
		awaited = w.newest
	}
	end := s.withhold(w.sendable(frontier))
	switch {
	case first != nil && first.queue[0].Position().Before(end), w.mustSpeak:
		w.setReady()
	case s.fragmented == w:
		if end.At > w.delivered+1 { // the revision has ended, and the client waits for its last fragment
			w.setReady()
		}
	default:
		w.advance(end.At - 1)
	}
	if w.behind {
		awaited = max(awaited, s.progress)
	}
	for _, p := range w.parts {
		if p.reader == nil { // in a full stream, this part reads only once the others have reached it
			awaited = max(awaited, p.next.At)
		}
	}
	for _, p := range w.parts {
		switch {
		case p.reader != nil && p.position().At <= awaited:
			p.reader.await(p)
		case p.paused && w.needs(p):
			p.paused = false
			p.catchUp()
		}
	}
	if w.unshared > 0 { // the watch may now wait for a queued part
		s.startCatchUps()
	}
}

// needs reports whether a part should read more changes. The result must depend on the watch alone,
// because only a change of the watch resumes a paused part.
func (w *Watch) needs(p *part) bool { return !w.atLimit() || len(p.queue) == 0 || w.waitsFor(p) }

// waitsFor reports whether the watch can send nothing until the part has read more.
func (w *Watch) waitsFor(p *part) bool {
	at := p.position()
	return !slices.ContainsFunc(w.parts, func(q *part) bool {
		return q.position().Before(at) || len(q.queue) > 0 && q.queue[0].Position().Before(w.sendable(at))
	})
}

// oversized fails the watch if its client cannot receive the changes of the given revision.
func (w *Watch) oversized(revision base.Timestamp) bool {
	if w.Fragments || w.unsentBytes <= MaxRevisionBytes ||
		w.revisionBytes(revision, (*feed.Change).EncodedSize) <= MaxRevisionBytes {
		return false
	}
	w.fail(fault.New(fault.TooLarge,
		"the changes of revision %d exceed %d MiB, the limit for a watch without fragments",
		uint64(revision), MaxRevisionBytes>>20).WithRemedy("watch with the option `fragment`"), 0)
	return true
}
