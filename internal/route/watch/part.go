package watch

import (
	"slices"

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
	queue []*feed.Change // unsent changes of the span, in order
	isNew bool           // the start of the watch has not been checked against the GC threshold

	paused       bool
	failingSince clock.Mono // start of the part's first failed request since its last successful one

	reader       *reader
	joinedDuring uint64 // the reader's request at the time when the part joined, which omits the part
	joining      bool   // no reply has brought the part up to the reader's position yet
	awaited      bool   // the watch waits for the reader's next reply
	effect       replyEffect
}

// position returns the position before which the part has received all changes.
func (p *part) position() feed.Position {
	if p.reader == nil || p.joining {
		return p.next
	}
	// A reply advances all parts of a reader at once, without visiting those that got no change.
	return feed.Later(p.next, p.reader.position)
}

// hasChangeBefore reports whether an unsent change of the part precedes a position.
func (p *part) hasChangeBefore(end feed.Position) bool {
	return len(p.queue) > 0 && p.queue[0].Position().Before(end)
}

// dequeue removes the earliest unsent change.
func (p *part) dequeue() {
	p.queue = dropFirst(p.queue)
	if len(p.queue) == 0 {
		p.queue = nil // an idle part must not keep the array of its largest backlog
	}
}

func (p *part) setReader(r *reader) {
	p.reader = r
	if r == nil {
		p.watch.countUnshared(1)
	} else {
		p.watch.countUnshared(-1)
	}
}

func (p *part) setJoining(on bool) { p.expect(&p.joining, on) }
func (p *part) setAwaited(on bool) { p.expect(&p.awaited, on) }

// expect sets the flag `joining` or `awaited`, and keeps Watch.expected up to date.
func (p *part) expect(flag *bool, on bool) {
	if *flag == on {
		return
	}
	*flag = on
	if on {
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
		switch {
		case p.watch.ended:
			return
		case p.isNew: // only a request of its own checks the part against the GC threshold
			p.catchUp()
		default:
			h.joinOrCatchUp(p)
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
	rest.isNew = p.isNew
	p.span.End = rt.Desc.Span.End
	// Each half takes the unsent changes of its own keys. A part may discard its queue, and then
	// reads only its own span again.
	inRest := func(c *feed.Change) bool { return rest.span.ContainsKey(c.Key) }
	for _, c := range p.queue {
		if inRest(c) {
			rest.queue = append(rest.queue, c)
		}
	}
	p.queue = slices.DeleteFunc(p.queue, inRest)
	return rest
}
