package watch

import (
	"bytes"

	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/feed"
)

// distribute passes the changes of a reply to the parts, and advances their positions.
func (r *reader) distribute(reply *wire.Changes) {
	var touched []*part
	touch := func(p *part) {
		if !p.touched {
			p.touched, touched = true, append(touched, p)
		}
	}
	covered := func(p *part) bool { return !p.joining || p.joinedDuring < r.request }
	for i := range reply.List {
		c := &reply.List[i]
		shared := sharedChange{source: c}
		r.parts.visit(c.Key, func(p *part) {
			if p.overflowed || !covered(p) || c.Position().Before(p.position()) {
				return
			}
			if touch(p); p.watch.full() {
				p.next, p.overflowed = feed.Position{At: c.ModRevision, Key: bytes.Clone(c.Key)}, true
				return
			}
			p.add(&shared)
		})
	}
	r.joining = r.keep(r.joining, func(p *part) *bool { return &p.joining })
	if len(r.joining) == r.count {
		r.position = reply.Next
	}
	for _, p := range r.joining {
		if covered(p) && !p.overflowed {
			p.next = feed.Later(p.next, reply.Next)
			p.expect(&p.joining, reply.Next.Before(r.position))
			touch(p)
		}
	}
	for _, p := range r.keep(r.awaited, func(p *part) *bool { return &p.awaited }) {
		p.expect(&p.awaited, false)
		touch(p)
	}
	r.awaited = nil
	for _, p := range touched {
		if p.overflowed { // before the reader's position passes the change that the part refused
			r.remove(p)
		}
	}
	r.position = feed.Later(r.position, reply.Next)
	for _, p := range touched {
		p.touched = false
		if p.overflowed {
			p.overflowed = false
			p.catchUp()
		}
		p.watch.refreshSoon()
	}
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
	w, c := p.watch, shared.source
	if c.ModRevision < w.From || c.Deleted() && w.NoDeletes || !c.Deleted() && w.NoPuts {
		return
	}
	p.queue = append(p.queue, shared.copy(w.WithPrev))
	w.newest = max(w.newest, c.ModRevision)
	w.countUnsent(c.Size(w.WithPrev))
}
