package watch

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/feed"
)

// This file merges the queues of a watch's parts into updates, in the order of revisions.

// frontier returns the position before which the watch has all changes of all its ranges.
func (w *Watch) frontier() feed.Position {
	f := w.parts[0].position()
	for _, p := range w.parts[1:] {
		f = feed.Earlier(f, p.position())
	}
	return f
}

// first returns the part with the earliest unsent change, or nil if there is none.
func (w *Watch) first() (first *part) {
	for _, p := range w.parts {
		if len(p.queue) > 0 && (first == nil || p.queue[0].Position().Before(first.queue[0].Position())) {
			first = p
		}
	}
	return first
}

// sendable returns the position before which the watch may send changes, given its frontier.
func (w *Watch) sendable(frontier feed.Position) feed.Position {
	if w.Fragments && (w.atLimit() || w.stream.fragmented == w) {
		return frontier
	}
	return feed.Position{At: frontier.At}
}

// revisionBytes returns the size of the queued changes of a revision, which must be the earliest.
func (w *Watch) revisionBytes(revision base.Timestamp, size func(*feed.Change, bool) int) (n int) {
	for _, p := range w.parts {
		for _, c := range p.queue {
			if c.ModRevision != revision {
				break
			}
			n += size(c, w.WithPrev)
		}
	}
	return n
}

// take removes the next update from the queues. It ends the update between two revisions, unless
// the first revision alone is too large and the client accepts fragments.
func (w *Watch) take(maxBytes int) (u Update, bytes int) {
	s := w.stream
	end := s.withhold(w.sendable(w.frontier()))
	u.Watch = w
	revision := base.Timestamp(0)
	for p := w.first(); p != nil && p.queue[0].Position().Before(end); p = w.first() {
		c := p.queue[0]
		size := c.Size(w.WithPrev)
		if c.ModRevision != revision && revision != 0 {
			if c.ModRevision >= end.At || bytes+w.revisionBytes(c.ModRevision, (*feed.Change).Size) > maxBytes {
				end = feed.Position{At: c.ModRevision}
				break
			}
		} else if w.Fragments && bytes > 0 && bytes+size > maxBytes {
			end = c.Position()
			break
		}
		revision, bytes = c.ModRevision, bytes+size
		u.Changes = append(u.Changes, c)
		if p.queue[0], p.queue = nil, p.queue[1:]; len(p.queue) == 0 {
			p.queue = nil
		}
	}
	w.countUnsent(-bytes)
	w.advance(end.At - 1)
	if u.Partial = revision > w.delivered; !u.Partial {
		w.lastSent = max(w.lastSent, revision)
	}
	u.UpTo = w.upTo()
	return u, bytes
}

// advance records that the caller has received every change up to a revision.
func (w *Watch) advance(to base.Timestamp) {
	s := w.stream
	if w.delivered = max(w.delivered, to); w.behind && w.delivered >= s.progress {
		w.behind = false
		if s.behind--; s.behind == 0 {
			s.wake()
		}
	}
}

// upTo returns the revision after which the client can resume. It is aligned (T5), because a client
// that holds it in a float could otherwise round it up to a revision that it has not received. The
// exception is an unaligned revision of an old release that the watch has sent, which the client
// would otherwise receive again.
func (w *Watch) upTo() base.Timestamp { return max(w.delivered.Floor(), w.lastSent) }
