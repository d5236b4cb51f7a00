package watch

import (
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/route/router"
	"github.com/almanacdb/almanac/internal/statemachine/feed"
)

// maxWithholding is how long a stream withholds changes for a progress report.
const maxWithholding = time.Second

// RequestProgress makes Next return a progress report once all watches have reached the timestamp,
// which the oracle must have issued. The requests that arrive while a report is pending share the
// following report.
func (s *Stream) RequestProgress(at base.Timestamp) {
	s.hub.mu.Lock()
	defer s.hub.unlock()
	if s.progress != 0 {
		// Raising the pending report instead would let frequent requests postpone it forever.
		s.nextProgress = max(s.nextProgress, at)
		s.nextRequests++
		return
	}
	s.requests = 1
	s.pursue(at)
	s.wake()
}

// pursue sets the revision that the stream must report next; 0 means none.
func (s *Stream) pursue(progress base.Timestamp) {
	s.progress = progress
	// A watch can fail during its refresh, which removes it from s.watches.
	for _, w := range slices.Clone(s.watches) {
		w.pursueProgress()
	}
}

// pursueProgress makes the watch advance to the revision that its stream must report.
func (w *Watch) pursueProgress() {
	s := w.stream
	lags := !w.ended && w.delivered < s.progress
	if lags && !w.behind {
		w.behind = true
		s.behind++
	}
	w.refresh()
}

// reachProgress records that a watch has stopped delaying the progress report of its stream.
func (w *Watch) reachProgress() {
	s := w.stream
	w.behind = false
	s.behind--
	if s.behind == 0 {
		s.wake()
	}
}

// progressReport returns the pending progress report if all watches have reached it. A watch that
// has failed never will, so the client must learn of the failure first.
//
// Clients resume all watches after the reported revision, so it must not be lower than a revision
// that one of them has already received. If it is, the stream reports that higher revision instead,
// and withholds later changes until the other watches have reached it too.
func (s *Stream) progressReport() (Update, bool) {
	if s.progress == 0 || s.behind > 0 || s.failures > 0 {
		return Update{}, false
	}
	if s.reported > s.progress {
		s.startWithholding()
		s.pursue(s.reported)
		if s.behind > 0 {
			return Update{}, false
		}
	}
	u := Update{UpTo: s.progress, Requests: s.requests}
	s.stopWithholding()
	s.pursueNext()
	return u, len(s.watches) > 0
}

// pursueNext turns to the requests that have arrived while the last report was pending.
func (s *Stream) pursueNext() {
	next := s.nextProgress
	s.requests = s.nextRequests
	s.nextProgress = 0
	s.nextRequests = 0
	s.pursue(next)
}

// withhold lowers the position before which a watch may send changes, while the stream waits to
// report its progress.
func (s *Stream) withhold(end feed.Position) feed.Position {
	if s.withholding != nil {
		return feed.Earlier(end, feed.After(s.progress))
	}
	return end
}

// startWithholding withholds changes for a limited time, because a range that has no quorum or is
// held back by a lock must not stop the watches of other ranges.
func (s *Stream) startWithholding() {
	s.stopWithholding()
	var timer router.Timer
	timer = s.hub.after(maxWithholding, func() {
		if s.withholding != timer {
			return // the timer was stopped while this callback waited for the lock
		}
		s.withholding = nil
		s.pursue(s.progress) // refreshes the watches, which may now send what they have withheld
		s.wake()
	})
	s.withholding = timer
}

func (s *Stream) stopWithholding() {
	if s.withholding != nil {
		s.withholding.Stop()
		s.withholding = nil
	}
}
