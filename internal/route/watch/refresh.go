package watch

import (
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
	if w.expected == 0 || len(w.parts) == 1 {
		w.refresh()
		return
	}
	w.stream.account() // the pool must not lag behind the queues, although the refresh does
	if !w.postponed {
		w.stream.hub.postpone(w)
	}
}

// postpone schedules a refresh of the watch. All postponed watches share one timer.
func (h *Hub) postpone(w *Watch) {
	w.postponed = true
	h.postponed = append(h.postponed, w)
	if len(h.postponed) > 1 {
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
	first := w.first()
	hasUnsent := first != nil
	if hasUnsent && w.oversized(first.queue[0].ModRevision) {
		w.fail(revisionTooLarge(first.queue[0].ModRevision), 0)
		return
	}

	end := s.withhold(w.sendable(w.frontier()))
	canSend := hasUnsent && first.hasChangeBefore(end)
	switch {
	case canSend || w.mustSpeak:
		w.setReady()
	case s.fragmented == w:
		// The client waits for a last fragment, even an empty one, once the revision has ended.
		revisionEnded := end.At > w.delivered+1
		if revisionEnded {
			w.setReady()
		}
	default:
		// No change before `end` is queued or can still arrive, so the caller has them all.
		w.advance(end.At - 1)
	}
	w.driveParts(w.awaitedRevision(hasUnsent))
}

// awaitedRevision returns the revision that all ranges of the watch should pass without waiting for
// their readers' periodic requests, or 0 if there is none.
func (w *Watch) awaitedRevision(hasUnsent bool) (awaited base.Timestamp) {
	if hasUnsent {
		awaited = w.newest
	}
	if w.behind {
		awaited = max(awaited, w.stream.progress)
	}
	for _, p := range w.parts {
		if p.reader == nil { // in a full stream, this part reads only once the others have reached it
			awaited = max(awaited, p.next.At)
		}
	}
	return awaited
}

// driveParts hurries the readers that have not passed the awaited revision, and resumes the parts
// that may read again.
func (w *Watch) driveParts(awaited base.Timestamp) {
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
		w.stream.startCatchUps()
	}
}

// needs reports whether a part should read more changes. The result must depend on the watch alone,
// because only a change of the watch resumes a paused part.
func (w *Watch) needs(p *part) bool { return !w.atLimit() || len(p.queue) == 0 || w.waitsFor(p) }

// waitsFor reports whether the watch can send nothing until the part has read more.
func (w *Watch) waitsFor(p *part) bool {
	at := p.position()
	sendable := w.sendable(at)
	for _, q := range w.parts {
		if q.position().Before(at) {
			return false // another part holds the frontier back
		}
		if q.hasChangeBefore(sendable) {
			return false
		}
	}
	return true
}

// oversized reports whether the client cannot receive the changes of the earliest queued revision.
func (w *Watch) oversized(revision base.Timestamp) bool {
	if w.Fragments || w.unsentBytes <= MaxRevisionBytes {
		return false
	}
	return w.revisionBytes(revision, (*feed.Change).EncodedSize) > MaxRevisionBytes
}

func revisionTooLarge(revision base.Timestamp) error {
	return fault.New(fault.TooLarge,
		"the changes of revision %d exceed %d MiB, the limit for a watch without fragments",
		uint64(revision), MaxRevisionBytes>>20).WithRemedy("watch with the option `fragment`")
}
