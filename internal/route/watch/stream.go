package watch

import (
	"math"
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/route/router"
	"github.com/almanacdb/almanac/internal/statemachine/feed"
)

// MaxWatches is the maximum number of watches on one Stream.
const MaxWatches = 10_000

// maxWithholding is how long a stream withholds changes for a progress report.
const maxWithholding = time.Second

// Update is the next message for the client of a Stream.
type Update struct {
	// Watch is nil if the update concerns the whole stream: a progress report, or Stalled.
	Watch *Watch
	// Changes are ordered by revision and key. Other watches share them, so they must not be
	// modified.
	Changes []*feed.Change
	// UpTo is a revision up to which the watch, or every watch of the stream, has received all
	// changes. The client can resume after it. See Watch.upTo for its alignment.
	UpTo base.Timestamp
	// Requests is the number of calls of RequestProgress to which a progress report responds.
	Requests int
	// Partial is set if the last revision in Changes continues in the next update of the stream.
	Partial bool
	// Err is set if the watch has ended. If its kind is Compacted, Oldest is the oldest revision at
	// which a new watch can start.
	Err    error
	Oldest base.Timestamp
	// Stalled reports that a watched range has been unreachable, or held back by a transaction's
	// lock, for StallTimeout. The watches continue afterwards.
	Stalled bool
}

// Stream is a set of watches whose updates go to one client. The caller pulls the updates with
// Next, at the pace of that client.
type Stream struct {
	hub     *Hub
	wake    func()
	watches []*Watch
	ready   []*Watch // watches that may have an update, in the order in which they get their turn
	// fragmented is the watch whose last update was partial. Only it may send the next update.
	fragmented *Watch
	stalled    bool
	failures   int // watches whose failure Next has not returned yet

	lanes     []*lane           // parts that catch up with requests of their own
	inFlight  int               // number of such requests in flight
	overdraft *Watch            // the watch that may read although memory is short
	waiting   [sizeClasses]bool // the stream is in sizeClass.waiting

	unsentBytes  int // size of the watches' queued changes, and of the last update
	sendingBytes int // size of the last update, which the caller may still be sending
	heldBytes    int // bytes taken from Options.Unsent

	// progress is the revision that the stream must report once all watches have reached it, or 0.
	// nextProgress is that of the requests that have arrived since.
	progress, nextProgress base.Timestamp
	requests, nextRequests int            // the number of requests for each of those two reports
	behind                 int            // watches that have not reached `progress`
	reported               base.Timestamp // the highest revision that an update or a new watch has named
	withholding            router.Timer   // set while the watches send nothing above `progress`
}

// NewStream returns a stream without watches. The Hub calls `wake` when Next may have an update. It
// must not block or call the Hub. The caller must close the stream.
func (h *Hub) NewStream(wake func()) *Stream { return &Stream{hub: h, wake: wake} }

// Close cancels all watches.
func (s *Stream) Close() {
	s.hub.mu.Lock()
	defer s.hub.unlock()
	for _, w := range slices.Clone(s.watches) {
		w.end()
	}
	s.stopWithholding()
	s.setSending(0)
	s.ready, s.lanes = nil, nil
	s.endOverdraft()
	s.account()
}

// RequestProgress makes Next return a progress report once all watches have reached the timestamp,
// which the oracle must have issued. The requests that arrive while a report is pending share the
// following report.
func (s *Stream) RequestProgress(at base.Timestamp) {
	s.hub.mu.Lock()
	defer s.hub.unlock()
	if s.progress != 0 {
		s.nextProgress, s.nextRequests = max(s.nextProgress, at), s.nextRequests+1
		return
	}
	s.requests = 1
	s.pursue(at)
	s.wake()
}

// pursue sets the revision that the stream must report next; 0 means none.
func (s *Stream) pursue(progress base.Timestamp) {
	s.progress = progress
	for _, w := range slices.Clone(s.watches) {
		w.pursueProgress()
	}
}

// withhold lowers the position before which a watch may send changes, while the stream waits to
// report its progress.
func (s *Stream) withhold(end feed.Position) feed.Position {
	if s.withholding != nil {
		return feed.Earlier(end, feed.After(s.progress))
	}
	return end
}

// Next returns the next update. If there is none, ok is false, and the stream's `wake` function is
// called later. Each call also reports that the previous update has left the node's memory.
func (s *Stream) Next() (u Update, ok bool) {
	s.hub.mu.Lock()
	defer s.hub.unlock()
	s.setSending(0)
	u, ok = s.next()
	s.reported = max(s.reported, u.UpTo)
	s.account()
	s.startCatchUps()
	return u, ok
}

func (s *Stream) next() (Update, bool) {
	if s.stalled {
		s.stalled = false
		return Update{Stalled: true}, true
	}
	if w := s.fragmented; w != nil {
		if maxBytes := w.updateBytes(); maxBytes > 0 {
			return s.nextOf(w, maxBytes)
		}
		return Update{}, false
	}
	if u, ok := s.progressReport(); ok {
		return u, true
	}
	for len(s.ready) > 0 {
		w := s.ready[0]
		maxBytes := w.updateBytes()
		if maxBytes == 0 {
			return Update{}, false
		}
		s.ready[0], s.ready, w.ready = nil, s.ready[1:], false
		if u := w.takeFailure(); u != nil {
			return *u, true
		}
		if w.ended {
			continue
		}
		if u, ok := s.nextOf(w, maxBytes); ok {
			return u, true
		}
	}
	return s.progressReport()
}

func (s *Stream) nextOf(w *Watch, maxBytes int) (Update, bool) {
	before, continues := w.delivered, s.fragmented == w
	u, bytes := w.take(maxBytes)
	if continues && len(u.Changes) == 0 && w.delivered == before {
		return Update{}, false
	}
	if s.fragmented = nil; u.Partial {
		s.fragmented = w
	}
	ok := len(u.Changes) > 0 || w.mustSpeak || continues
	w.mustSpeak = false
	s.setSending(bytes)
	w.refresh()
	return u, ok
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
		if s.pursue(s.reported); s.behind > 0 {
			return Update{}, false
		}
	}
	u, next := Update{UpTo: s.progress, Requests: s.requests}, s.nextProgress
	s.stopWithholding()
	s.nextProgress, s.requests, s.nextRequests = 0, s.nextRequests, 0
	s.pursue(next)
	return u, len(s.watches) > 0
}

// startWithholding withholds changes for a limited time, because a range that has no quorum or is
// held back by a lock must not stop the watches of other ranges.
func (s *Stream) startWithholding() {
	s.stopWithholding()
	var timer router.Timer
	timer = s.hub.after(maxWithholding, func() {
		if s.withholding == timer {
			s.withholding = nil
			s.pursue(s.progress)
			s.wake()
		}
	})
	s.withholding = timer
}

func (s *Stream) stopWithholding() {
	if s.withholding != nil {
		s.withholding.Stop()
		s.withholding = nil
	}
}

// stall reports to the caller that a range does not advance.
func (s *Stream) stall() {
	s.stalled = true
	s.wake()
}

// account brings the stream's share of the memory pool up to date.
func (s *Stream) account() {
	if s.unsentBytes != s.heldBytes {
		s.hub.opts.Unsent.Hold(s.unsentBytes - s.heldBytes)
		s.heldBytes = s.unsentBytes
	}
}

// minBytes is the size of the unsent changes that a stream may have even if memory is short.
func (s *Stream) minBytes() int { return s.hub.opts.MaxUnsentBytes / 32 }

// full reports whether the stream has used up its memory for unsent changes. One stream may take a
// quarter of the pool.
func (s *Stream) full() bool {
	pool, limit := s.hub.opts.Unsent, int64(math.MaxInt64)
	if pool != nil {
		limit = pool.Limit() / 4
	}
	return int64(s.unsentBytes) >= limit || s.unsentBytes >= s.minBytes() && pool.Full()
}
