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
		if len(p.queue) == 0 {
			continue
		}
		if first == nil || p.hasChangeBefore(first.queue[0].Position()) {
			first = p
		}
	}
	return first
}

// sendable returns the position before which the watch may send changes, given its frontier.
func (w *Watch) sendable(frontier feed.Position) feed.Position {
	// A watch divides a revision only if it has no room for the rest, or has already sent a piece.
	mustDivide := w.atLimit() || w.stream.fragmented == w
	if w.Fragments && mustDivide {
		return frontier
	}
	// Some range may still have changes in the frontier's revision, so that revision must wait.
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
	u.Watch = w
	end := w.stream.withhold(w.sendable(w.frontier()))
	var revision base.Timestamp // of the last change in the update
	for p := w.first(); p != nil && p.hasChangeBefore(end); p = w.first() {
		c := p.queue[0]
		size := c.Size(w.WithPrev)
		if revision == 0 || c.ModRevision == revision {
			// An update holds at least one change, however large, so that the watch advances.
			overflows := bytes > 0 && bytes+size > maxBytes
			if w.Fragments && overflows {
				end = c.Position()
				break
			}
		} else {
			// A further revision joins the update only as a whole.
			complete := c.ModRevision < end.At
			if !complete || bytes+w.revisionBytes(c.ModRevision, (*feed.Change).Size) > maxBytes {
				end = feed.Position{At: c.ModRevision}
				break
			}
		}
		u.Changes = append(u.Changes, c)
		p.dequeue()
		revision = c.ModRevision
		bytes += size
	}
	w.countUnsent(-bytes)

	// The loop has lowered `end` to the first change that stays queued. The update therefore
	// reports no progress beyond its changes, even if the frontier is far ahead.
	w.advance(end.At - 1)
	u.Partial = revision > w.delivered
	if !u.Partial {
		w.lastSent = max(w.lastSent, revision)
	}
	u.UpTo = w.upTo()
	return u, bytes
}

// advance records that the caller has received every change up to a revision.
func (w *Watch) advance(to base.Timestamp) {
	w.delivered = max(w.delivered, to)
	if w.behind && w.delivered >= w.stream.progress {
		w.reachProgress()
	}
}

// upTo returns the revision after which the client can resume. It is aligned (T5), because a client
// that holds it in a float could otherwise round it up to a revision that it has not received. The
// exception is an unaligned revision of an old release that the watch has sent, which the client
// would otherwise receive again.
func (w *Watch) upTo() base.Timestamp { return max(w.delivered.Floor(), w.lastSent) }
