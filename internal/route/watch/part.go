package watch

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/feed"
)

// partBytes is the approximate memory of a part, without its keys.
const partBytes = 256

// part is the share of a watch in one range. It is in one of three states:
//   - It belongs to the range's reader.
//   - It catches up with requests of its own, and is queued for one or has one in flight.
//   - It is paused, because its watch has too many unsent changes.
type part struct {
	links
	watch *Watch
	id    uint64
	span  base.Span
	next  feed.Position  // see position
	queue []*feed.Change // unsent changes, in order
	isNew bool           // the start of the watch has not been checked against the GC threshold

	paused       bool
	failingSince clock.Mono // start of the part's first failed request since its last successful one

	reader       *reader
	joinedDuring uint64 // the reader's request at the time when the part joined, which omits the part
	joining      bool
	awaited      bool
	// These flags are set only while the reader distributes a reply.
	touched, overflowed bool
}

// position returns the position before which the part has received all changes.
func (p *part) position() feed.Position {
	if p.reader == nil || p.joining {
		return p.next
	}
	return feed.Later(p.next, p.reader.position)
}

func (p *part) setReader(r *reader) {
	if p.reader = r; r == nil {
		p.watch.countUnshared(1)
	} else {
		p.watch.countUnshared(-1)
	}
}

// expect sets the flag `joining` or `awaited`.
func (p *part) expect(flag *bool, on bool) {
	if *flag == on {
		return
	}
	if *flag = on; on {
		p.watch.expected++
	} else {
		p.watch.expected--
	}
}

// place divides a part at the range boundaries that the node knows. Each piece then joins the
// reader of its range if it can, and catches up by itself otherwise.
func (h *Hub) place(p *part) {
	for p != nil && !p.watch.ended {
		rest := p.cut()
		if !p.watch.ended && (p.isNew || !h.join(p)) {
			p.catchUp()
		}
		p = rest
	}
}

// cut narrows a part to the range that holds its first key, and returns a new part for the other
// keys. It returns nil if there are none, or if the range is not known.
//
// Splits must not end watches just because the memory pool is full, but they multiply the memory of
// each. cut therefore fails the watch once twice the pool is in use.
func (p *part) cut() *part {
	rt, ok := p.watch.stream.hub.opts.Router.CachedRoute(p.span.Start)
	if !ok || rt.Desc.Span.Contains(p.span) {
		return nil
	}
	if pool := p.watch.stream.hub.opts.Memory; pool != nil && pool.Used() >= 2*pool.Limit() {
		p.watch.fail(fault.New(fault.Busy, "the watch spans more ranges than this node's memory for watches allows").
			WithRemedy("use fewer watches on these keys, or give the node more memory with --memory"), 0)
		return nil
	}
	rest := p.watch.newPart(base.Span{Start: rt.Desc.Span.End, End: p.span.End}, p.next)
	rest.isNew, p.span.End = p.isNew, rt.Desc.Span.End
	return rest
}
