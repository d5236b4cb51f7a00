package watch

import (
	"bytes"

	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/feed"
)

// replyEffect says what the reply that a reader is distributing has done to a part.
type replyEffect uint8

const (
	untouched  replyEffect = iota // the only value outside reader.distribute
	touched                       // the part's watch needs a refresh
	overflowed                    // the watch was also too full for a change, so the part must leave
)

// touch adds a part to the list of those that a reply has affected, unless it is listed already.
func touch(affected []*part, p *part) []*part {
	if p.effect != untouched {
		return affected
	}
	p.effect = touched
	return append(affected, p)
}

// distribute passes the changes of a reply to the parts, and advances their positions.
func (r *reader) distribute(reply *wire.Changes) {
	affected := r.queueChanges(reply.List)

	r.pruneJoining()
	if r.allJoining() {
		r.position = reply.Next // no part depends on the position, so it may even move back
	}
	for _, p := range r.joining {
		if r.covers(p) && p.effect != overflowed {
			p.next = feed.Later(p.next, reply.Next)
			// A part that adopted the reader's position too early would skip changes.
			p.setJoining(reply.Next.Before(r.position))
			affected = touch(affected, p)
		}
	}

	r.pruneAwaited()
	for _, p := range r.awaited {
		p.setAwaited(false)
		affected = touch(affected, p)
	}
	r.awaited = nil

	// A part takes the reader's position with it when it leaves. It must therefore leave before
	// that position passes the change that it has refused.
	for _, p := range affected {
		if p.effect == overflowed {
			r.remove(p)
		}
	}
	r.position = feed.Later(r.position, reply.Next)

	// The watches are refreshed last, so that they see the new positions of all their parts.
	for _, p := range affected {
		hasLeft := p.effect == overflowed
		p.effect = untouched
		if hasLeft {
			p.catchUp()
		}
		p.watch.refreshSoon()
	}
}

// queueChanges offers each change to the parts that contain its key, and returns the affected
// parts.
func (r *reader) queueChanges(changes []feed.Change) (affected []*part) {
	for i := range changes {
		c := &changes[i]
		shared := sharedChange{source: c}
		r.parts.visit(c.Key, func(p *part) {
			if p.effect == overflowed || !r.covers(p) {
				return // the part may lack an earlier change, so this one would leave a gap
			}
			if c.Position().Before(p.position()) {
				return // the request went back for another part
			}
			affected = touch(affected, p)
			if p.watch.full() {
				p.effect = overflowed
				p.next = feed.Position{At: c.ModRevision, Key: bytes.Clone(c.Key)}
				return
			}
			p.add(&shared)
		})
	}
	return affected
}

// sharedChange is a change of a reply, with the copies that parts have queued. Without a copy, one
// small change would keep its whole reply in memory, and no pool would account for that.
type sharedChange struct {
	source, plain, withPrev *feed.Change
}

func (s *sharedChange) copy(withPrev bool) *feed.Change {
	to := &s.plain
	if withPrev {
		to = &s.withPrev
	}
	if *to == nil {
		*to = s.source.Clone(withPrev)
	}
	return *to
}

// add queues a change, unless the watch filters it out.
func (p *part) add(shared *sharedChange) {
	w := p.watch
	c := shared.source
	if !w.wants(c) {
		return
	}
	p.queue = append(p.queue, shared.copy(w.WithPrev))
	w.newest = max(w.newest, c.ModRevision)
	w.countUnsent(c.Size(w.WithPrev))
}

// wants reports whether a change passes the filters of the watch.
func (w *Watch) wants(c *feed.Change) bool {
	switch {
	case c.ModRevision < w.From: // a watch that starts in the future reads from the present
		return false
	case c.Deleted():
		return !w.NoDeletes
	}
	return !w.NoPuts
}
