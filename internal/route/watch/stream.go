package watch

import (
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/route/router"
	"github.com/almanacdb/almanac/internal/statemachine/feed"
)

// MaxWatches is the maximum number of watches on one Stream.
const MaxWatches = 10_000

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
	s.ready = nil
	s.lanes = nil
	s.endOverdraft()
	s.account()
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
	if w := s.fragmented; w != nil { // no other update may come between the fragments of a revision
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
			return Update{}, false // the watch keeps its turn until its size class has room
		}
		s.ready = dropFirst(s.ready)
		w.ready = false
		failure := w.takeFailure()
		if failure != nil {
			return *failure, true
		}
		if w.ended {
			continue
		}
		if u, ok := s.nextOf(w, maxBytes); ok {
			return u, true
		}
	}
	return s.progressReport() // the watches above may have advanced without an update
}

// nextOf takes the next update of a watch, and reports whether the client should receive it.
func (s *Stream) nextOf(w *Watch, maxBytes int) (Update, bool) {
	before := w.delivered
	continues := s.fragmented == w
	u, bytes := w.take(maxBytes)
	progressed := len(u.Changes) > 0 || w.delivered != before
	if continues && !progressed {
		return Update{}, false // an empty update would tell the client that the revision has ended
	}
	s.fragmented = nil
	if u.Partial {
		s.fragmented = w
	}
	ok := len(u.Changes) > 0 || w.mustSpeak || continues
	w.mustSpeak = false
	s.setSending(bytes) // the changes have left the queues, but stay in memory until they are sent
	w.refresh()
	return u, ok
}

// stall reports to the caller that a range does not advance.
func (s *Stream) stall() {
	s.stalled = true
	s.wake()
}
