package watch

import (
	"cmp"
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/router"
	"github.com/almanacdb/almanac/internal/statemachine/feed"
)

const (
	// closeInterval is how often a reader raises the closed timestamp of its range.
	closeInterval = time.Second
	// pollTimeout is the timeout of a long poll, which waits for half of it.
	pollTimeout = 2*closeInterval + 400*time.Millisecond
	// minCloseDelay is how long a reader lets its range delay a watch before it raises the closed
	// timestamp. A write to the range often raises it first. If a lock holds the closed timestamp
	// back, the delay doubles up to maxCloseDelay.
	minCloseDelay = 2 * time.Millisecond
	maxCloseDelay = 100 * time.Millisecond
)

// readerID identifies the route for which a reader was created. The route cache can hold several
// outdated pieces of one range, which differ in their start keys.
type readerID struct {
	id    base.RangeID
	start string
}

// reader follows the change feed of one range for all parts on this node that keep up with it.
type reader struct {
	hub      *Hub
	id       readerID
	span     base.Span     // covers the spans of the parts
	position feed.Position // the parts that have joined have received all changes before it

	parts    index
	count    int     // number of parts
	removed  int     // parts that have left since `span` was computed
	withPrev int     // parts that need previous versions
	joining  []*part // parts that no reply has brought up to `position` yet
	awaited  []*part // parts whose watches wait for this range to advance

	request    uint64 // number of the current request; replies to earlier ones are ignored
	polling    bool   // the current request is a long poll, which another request may replace
	mustClose  bool   // the next request must raise the closed timestamp
	closedAt   clock.Mono
	failedAt   clock.Mono // the first failure since the last success
	heldAt     clock.Mono // since when a lock has kept the closed timestamp from rising, or 0
	exhausted  bool       // the last request began at or after the closed timestamp
	closeDelay time.Duration
	closeTimer router.Timer // set while the reader waits for closeDelay
}

// join hands a part to the reader of its range, and reports whether that was possible. The part
// must have caught up recently, because the reader goes back to the part's position.
func (h *Hub) join(p *part) bool {
	rt, ok := h.opts.Router.CachedRoute(p.span.Start)
	if !ok || !rt.Desc.Span.Contains(p.span) {
		return false
	}
	id := readerID{rt.Desc.Range, string(rt.Desc.Span.Start)}
	if r := h.readers[id]; r != nil && !rt.Desc.Span.Contains(r.span) {
		if r.redistribute(); p.watch.ended {
			return true
		}
	}
	r := h.readers[id]
	if r == nil {
		r = &reader{hub: h, id: id, span: p.span, polling: true, mustClose: true, closeDelay: minCloseDelay}
		r.closedAt = h.opts.Store.Clock().Coarse()
		h.readers[r.id] = r
	}
	p.setReader(r)
	p.expect(&p.joining, true)
	p.joinedDuring = r.request
	r.span, r.joining = router.Join(r.span, p.span), append(r.joining, p)
	r.parts.add(p)
	if r.count++; p.watch.WithPrev {
		r.withPrev++
	}
	if r.polling {
		r.read()
	}
	return true
}

// remove takes a part from its reader. The part keeps its position.
func (r *reader) remove(p *part) {
	p.next = p.position()
	p.setReader(nil)
	p.expect(&p.joining, false)
	p.expect(&p.awaited, false)
	r.parts.remove(p)
	if r.count, r.removed = r.count-1, r.removed+1; p.watch.WithPrev {
		r.withPrev--
	}
	if r.count == 0 {
		r.request++
		r.stopCloseTimer()
		delete(r.hub.readers, r.id)
	}
}

// read starts the next request, which replaces a long poll.
func (r *reader) read() {
	h := r.hub
	if r.removed >= r.count { // rare enough that the cost per removed part is constant
		parts := r.parts.all(nil)
		r.span, r.removed = base.Span{Start: parts[0].span.Start, End: r.parts.root.maxEnd}, 0
	}
	req := wire.ChangesRequest{
		Span: r.span, From: r.position, WithPrev: r.withPrev > 0,
		// A watch that keeps up must not reach its limit with one reply.
		MaxBytes: uint32(h.opts.MaxUnsentBytes / 2),
		Close:    r.mustClose || h.opts.Store.Clock().Coarse().Sub(r.closedAt) >= closeInterval,
	}
	r.joining = r.keep(r.joining, func(p *part) *bool { return &p.joining })
	if len(r.joining) == r.count {
		req.From = r.joining[0].next
	}
	req.Wait = !req.Close
	for _, p := range r.joining {
		req.From = feed.Earlier(req.From, p.next)
		// A lock can keep a part from reaching the reader's position for a long time.
		req.Wait = req.Wait && r.exhausted && p.joinedDuring < r.request
	}
	r.request++
	r.polling, r.mustClose = req.Wait, false
	request := r.request
	h.read(pollTimeout, req, func(reply *wire.Changes, err error) {
		if request == r.request {
			r.polling = false
			r.received(&req, reply, err)
		}
	})
}

// keep reduces a list to the parts that still belong to the reader and have the given flag, each
// once.
func (r *reader) keep(list []*part, flag func(*part) *bool) []*part {
	list = slices.DeleteFunc(list, func(p *part) bool {
		drop := p.reader != r || !*flag(p)
		if !drop {
			*flag(p) = false
		}
		return drop
	})
	for _, p := range list {
		*flag(p) = true
	}
	return list
}

func (r *reader) received(req *wire.ChangesRequest, reply *wire.Changes, err error) {
	h := r.hub
	switch {
	case fault.KindOf(err) == fault.WrongRange:
		r.redistribute()
	case permanent(err) || err == nil && reply.Oldest != 0:
		// The failure may not concern all parts, so each of them repeats the request for itself.
		for _, p := range r.dissolve() {
			p.catchUp()
		}
	case err != nil:
		// A single failure after a long time means only that this process was paused.
		now := h.opts.Store.Clock().Coarse()
		r.failedAt = cmp.Or(r.failedAt, now)
		if now.Sub(r.closedAt) >= StallTimeout && now.Sub(r.failedAt) >= pollTimeout/2 {
			r.stall()
		}
		request := r.request
		r.mustClose = r.mustClose || req.Close
		h.after(retryDelay, func() {
			if request == r.request {
				r.read()
			}
		})
	default:
		r.stopCloseTimer()
		now := h.opts.Store.Clock().Coarse()
		r.mustClose, r.failedAt, r.exhausted = false, 0, !req.From.Before(reply.Next)
		if r.position.Before(reply.Next) {
			r.closeDelay, r.heldAt = minCloseDelay, 0
		} else if req.Close {
			r.closeDelay, r.heldAt = min(2*r.closeDelay, maxCloseDelay), cmp.Or(r.heldAt, now)
			if reply.More && r.exhausted { // a large delete is writing its tombstones, which is no stall
				r.heldAt = 0
			} else if r.exhausted && now.Sub(r.heldAt) >= StallTimeout {
				r.heldAt = now
				r.stall()
			}
		}
		if req.Close {
			r.closedAt = now
		}
		if r.distribute(reply); r.count > 0 && r.absorbed() {
			r.redistribute()
		} else if r.count > 0 {
			r.read()
		}
	}
}

// absorbed reports whether the reader's range has been merged into another. The long polls of two
// readers of one range would keep ending each other.
func (r *reader) absorbed() bool {
	rt, ok := r.hub.opts.Router.CachedRoute(r.span.Start)
	return ok && rt.Desc.Range != r.id.id
}

func (r *reader) stall() {
	for _, p := range r.parts.all(nil) {
		p.watch.stream.stall()
	}
}

// redistribute hands the parts to the readers of the ranges that own their keys now.
func (r *reader) redistribute() {
	for _, p := range r.dissolve() {
		r.hub.place(p)
	}
}

// dissolve removes all parts, and returns them.
func (r *reader) dissolve() []*part {
	parts := r.parts.all(nil)
	for _, p := range parts {
		r.remove(p)
	}
	return parts
}

// await records that a watch cannot proceed until this range's closed timestamp rises.
func (r *reader) await(p *part) {
	if p.awaited {
		return
	}
	p.expect(&p.awaited, true)
	r.awaited = append(r.awaited, p)
	if r.closeTimer != nil {
		return
	}
	var timer router.Timer
	timer = r.hub.after(r.closeDelay, func() {
		if r.closeTimer != timer {
			return
		}
		if r.closeTimer, r.mustClose = nil, true; r.polling {
			r.read()
		}
	})
	r.closeTimer = timer
}

func (r *reader) stopCloseTimer() {
	if r.closeTimer != nil {
		r.closeTimer.Stop()
		r.closeTimer = nil
	}
}
