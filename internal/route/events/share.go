package events

import (
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/coalesce"
	"github.com/almanacdb/almanac/internal/route/router"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// Publishes share commands: those that arrive while a command of their range is under way wait
// for the next one. Each caller gets the answers to its own events alone, and cancelling one
// caller does not affect the others.

// commandBytes is about how many bytes of events go into one command: large enough to
// share its cost, small enough not to hold others up.
const commandBytes = 512 << 10

// sendNextAfter is how long one command may hold up the publishes behind it. It may be lost with
// the node that it went to.
const sendNextAfter = 100 * time.Millisecond

// publishPart is the part of one publish for one range in one command.
type publishPart struct {
	router.Request
	gateway *Gateway
	id      base.RequestID
	atomic  bool
	events  []plannedEvent
	first   [1]plannedEvent      // most publishes have one event
	bytes   int                  // of the events, about
	results []timeline.Published // once the request is over without an error
	done    func(error)          // of a publish that was begun
}

// plannedEvent is an event with its partition and its place in its publish.
type plannedEvent struct {
	id     base.PartitionID
	index  int
	begins bool // it is the first of a timeline part
	event  *timeline.NewEvent
}

func newPublishPart(g *Gateway, id base.RequestID) *publishPart {
	p := &publishPart{gateway: g, id: id}
	p.Repeatable = id != (base.RequestID{})
	p.events = p.first[:0]
	p.Task, p.Gated, p.Writes = p, true, true
	return p
}

// Send implements router.Task.
func (p *publishPart) Send(*router.Request) {
	share(&p.gateway.publishes, p, p.gateway.proposePublishes)
}

// Done implements router.Task.
func (p *publishPart) Done(err error) { p.done(err) }

// storeResults gives the events of a part their results.
func (p *publishPart) storeResults(results []Published, failed error) {
	for i := range p.events {
		to := &results[p.events[i].index]
		if failed != nil && !p.decided(i, failed) {
			to.Err = failed
		} else {
			to.Published = p.results[i]
			if to.Rejection != nil {
				to.Err = to.Rejection
			}
		}
	}
}

// decided reports whether event i of a part that failed has a result of its own. An attempt that
// met a lock in one partition has published the events of the others, whatever became of its retry.
func (p *publishPart) decided(i int, failed error) bool {
	switch kind := fault.KindOf(failed); {
	case p.results == nil:
		return false
	case kind == fault.Locked:
		return true
	case kind == fault.NotFound:
		return false // the topic is gone with its events
	}
	rejection := p.results[i].Rejection
	return rejection == nil || rejection.Kind != fault.Locked
}

// sharer is a request that shares commands with others.
type sharer interface{ request() *router.Request }

func (p *publishPart) request() *router.Request { return &p.Request }

// share has a request wait for the next command of its range.
func share[P sharer](waiting *coalesce.Queue[base.RangeID, P], p P, order func([]P)) {
	if to := p.request().Route().Desc.Range; waiting.Add(to, p) {
		go sendShared(waiting, to, order)
	}
}

// sendShared has the requests that wait for a range ordered, command by command. When one takes
// long, another goroutine takes over.
func sendShared[P sharer](waiting *coalesce.Queue[base.RangeID, P], to base.RangeID, order func([]P)) {
	for parts := waiting.Take(to); parts != nil; parts = waiting.Take(to) {
		late := time.AfterFunc(sendNextAfter, func() {
			for _, list := range [...][]P{parts, waiting.Waiting(to)} {
				for _, p := range list {
					p.request().Watch()
				}
			}
			sendShared(waiting, to, order)
		})
		// The callers of some may have left.
		if left := slices.DeleteFunc(slices.Clone(parts),
			func(p P) bool { return !p.request().Sent() }); len(left) > 0 {
			order(left)
		}
		if !late.Stop() {
			return
		}
	}
}

// proposeShared has one command ordered for several requests, and waits for its result.
func proposeShared[P sharer](g *Gateway, parts []P, kind command.Kind, body any) (res command.Result, err error) {
	newest, left := parts[0].request(), time.Duration(0)
	for _, p := range parts {
		q := p.request()
		left = max(left, q.AttemptTimeout())
		if q.Route().Desc.SpanEpoch > newest.Route().Desc.SpanEpoch {
			newest = q
		}
	}
	over := make(chan struct{})
	g.router.Order(newest, left, command.Header{Kind: kind}, body, func(r command.Result, e error) {
		res, err = r, router.Verdict(r, e)
		close(over)
	})
	<-over
	return res, err
}

// proposePublishes has one command with the events of the parts ordered, and answers each part.
func (g *Gateway) proposePublishes(parts []*publishPart) {
	c := compose(parts)
	res, err := proposeShared(g, parts, command.KindPublish, &c.body)
	if err == nil {
		err = c.deliver(res.Published)
	}
	if len(parts) > 1 && (isContentRejection(err) || res.Rejection != nil && res.Rejection.Kind == fault.UnknownOutcome) {
		for i := range parts { // the events of one must not cost the others theirs
			g.proposePublishes(parts[i : i+1])
		}
		return
	}
	for _, p := range parts {
		if err != nil {
			p.HandleResponse(err)
		} else {
			p.HandleResponse(p.locked())
		}
	}
}

// locked returns the refusal of events whose message id or ordering key a transaction has locked.
// The router then tries the part again.
func (p *publishPart) locked() error {
	for i := range p.results {
		if f := p.results[i].Rejection; f != nil && f.Kind == fault.Locked && p.Repeatable {
			return f
		}
	}
	return nil
}

// isContentRejection says that a command had no effect because of its contents.
func isContentRejection(err error) bool {
	switch fault.KindOf(err) {
	case fault.Invalid, fault.TooLarge, fault.NotFound:
		return true
	}
	return false
}

// sharedCommand is one command made of parts.
type sharedCommand struct {
	body  timeline.Publish
	parts []*publishPart
	from  [][]origin // by batch, by event
}

// origin tells which event of which part an event of a command is.
type origin struct{ part, event int }

// compose makes one command of parts: their events by partition, in the order in which they came.
func compose(parts []*publishPart) *sharedCommand {
	c := &sharedCommand{parts: parts}
	batches := make(map[base.PartitionID]int)
	for i, part := range parts {
		for j := range part.events {
			e := &part.events[j]
			n, ok := batches[e.id]
			if !ok {
				n = len(c.body.Batches)
				batches[e.id] = n
				c.body.Batches = append(c.body.Batches, timeline.Batch{Partition: e.id})
				c.from = append(c.from, nil)
			}
			batch := &c.body.Batches[n]
			if e.begins {
				batch.Parts = append(batch.Parts,
					timeline.Part{Request: part.id, First: uint32(e.index), Atomic: part.atomic})
			}
			batch.Parts[len(batch.Parts)-1].Events++
			batch.Events = append(batch.Events, *e.event)
			c.from[n] = append(c.from[n], origin{i, j})
		}
	}
	return c
}

// deliver gives each part the answers to its events.
func (c *sharedCommand) deliver(results []timeline.Published) error {
	n := 0
	for _, from := range c.from {
		n += len(from)
	}
	if n != len(results) {
		return fault.New(fault.UnknownOutcome, "%d events got %d answers", n, len(results))
	}
	for _, p := range c.parts {
		p.results = make([]timeline.Published, len(p.events))
	}
	for _, from := range c.from {
		for i, o := range from {
			c.parts[o.part].results[o.event] = results[i]
		}
		results = results[len(from):]
	}
	return nil
}
