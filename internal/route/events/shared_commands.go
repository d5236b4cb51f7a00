package events

import (
	"slices"
	"sync/atomic"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/coalesce"
	"github.com/almanacdb/almanac/internal/route/router"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// Publishes are batched as in group commit. While a command to a range is in flight, new publishes
// to that range wait, and then share the next command. Each caller gets only the results of its own
// events, and cancelling one caller does not affect the others.

// commandBytes is the approximate limit on the total size of the events in one command. It is large
// enough to amortize the cost of a command, and small enough not to delay other requests.
const commandBytes = 512 << 10

// sendNextAfter is how long a command waits for the previous command to the same range. After that,
// it is sent anyway. Without this limit, a command that was sent to a failed node would block the
// queue until it timed out.
const sendNextAfter = 100 * time.Millisecond

// publishPart is the portion of a publish request that is sent to one range. Its events are all
// proposed in the same command.
type publishPart struct {
	router.Request
	gateway *Gateway
	id      base.RequestID
	atomic  bool
	events  []plannedEvent
	first   [1]plannedEvent // backing array for p.events; avoids an allocation if there is only one event
	bytes   int             // approximate total size of the events
	done    func(error)     // completion callback; set only by BeginPublish
	// results are those of the latest response. A caller that has stopped waiting reads them while
	// another response may arrive.
	results atomic.Pointer[[]timeline.Published]
}

// plannedEvent is an event with its partition and its index in the publish request.
type plannedEvent struct {
	id     base.PartitionID
	index  int
	begins bool // the event starts a new timeline.Part, a run of events that is deduplicated as a unit
	event  *timeline.NewEvent
}

func newPublishPart(g *Gateway, id base.RequestID) *publishPart {
	p := &publishPart{gateway: g, id: id}
	p.Idempotent = id != (base.RequestID{})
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

// storeResults copies the results of p's events into `results`, which belongs to the whole publish
// request. If p failed, the caller passes the error in `failed`. Each event that has no result of
// its own then gets that error.
func (p *publishPart) storeResults(results []Published, failed error) {
	own := p.latestResults()
	for i := range p.events {
		to := &results[p.events[i].index]
		if failed != nil && (own == nil || !decided(&own[i], failed)) {
			to.Err = failed
		} else {
			to.Published = own[i]
			if to.Rejection != nil {
				to.Err = to.Rejection
			}
		}
	}
}

// latestResults returns the results of the latest response, or nil if none has arrived.
func (p *publishPart) latestResults() []timeline.Published {
	if list := p.results.Load(); list != nil {
		return *list
	}
	return nil
}

// decided reports whether the result of an event is valid even though its request failed. For
// example, an attempt might be blocked by a lock in one partition but publish its events in the
// other partitions. Those events stay published even if the retry fails.
func decided(result *timeline.Published, failed error) bool {
	switch fault.KindOf(failed) {
	case fault.Locked:
		return true
	case fault.NotFound:
		return false // the topic was deleted, so the published events are gone too
	}
	return result.Rejection == nil || result.Rejection.Kind != fault.Locked
}

// sharer is a request that can be batched with other requests into one command.
type sharer interface{ request() *router.Request }

func (p *publishPart) request() *router.Request { return &p.Request }

// share queues a request, to be sent with the next command to the request's range. It starts a
// goroutine to send that range's commands, unless one is already running.
func share[P sharer](waiting *coalesce.Queue[base.RangeID, P], p P, order func([]P)) {
	if to := p.request().Route().Desc.Range; waiting.Add(to, p) {
		go sendShared(waiting, to, order)
	}
}

// sendShared proposes the requests that are queued for one range, with one command in flight at a
// time. If a command takes longer than sendNextAfter, a new goroutine starts sending the rest of
// the queue.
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
		// Skip the requests whose callers have stopped waiting.
		if left := slices.DeleteFunc(slices.Clone(parts),
			func(p P) bool { return !p.request().Sent() }); len(left) > 0 {
			order(left)
		}
		if !late.Stop() {
			return
		}
	}
}

// proposeShared proposes one command on behalf of several requests, and waits for the command's
// result.
func proposeShared[P sharer](g *Gateway, parts []P, h command.Header, body any) (res command.Result, err error) {
	newest, left := parts[0].request(), time.Duration(0)
	var traced []*router.Request
	for _, p := range parts {
		q := p.request()
		if q.Traced() {
			traced = append(traced, q)
		}
		left = max(left, q.AttemptTimeout())
		if q.Route().Desc.SpanEpoch > newest.Route().Desc.SpanEpoch {
			newest = q
		}
	}
	queued := func(now clock.Mono) (until clock.Mono) {
		for _, p := range parts {
			until = max(until, p.request().Queued(now))
		}
		return until
	}
	over := make(chan struct{})
	g.router.OrderShared(newest, traced, left, queued, h, body, func(r command.Result, e error) {
		res, err = r, router.Verdict(r, e)
		close(over)
	})
	<-over
	return res, err
}

// proposePublishes combines the events of several publishParts into one command, and proposes it.
// Each publishPart then receives the results of its own events.
func (g *Gateway) proposePublishes(parts []*publishPart) {
	c := compose(parts)
	res, err := proposeShared(g, parts, command.Header{Kind: command.KindPublish}, &c.body)
	if err == nil {
		err = c.deliver(res.Published)
	}
	if len(parts) > 1 &&
		(isContentRejection(err) || res.Rejection != nil && res.Rejection.Kind == fault.UnknownOutcome) {
		for i := range parts { // retry separately, so that one bad request does not fail the others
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

// locked returns a fault.Locked error if one of the events was blocked by a transaction's lock.
// That error makes the router retry the publish. A publish without a request ID cannot be retried,
// so in that case the result is always nil.
func (p *publishPart) locked() error {
	results := p.latestResults()
	for i := range results {
		if f := results[i].Rejection; f != nil && f.Kind == fault.Locked && p.Idempotent {
			return f
		}
	}
	return nil
}

// isContentRejection reports whether err means that a command was rejected because of its contents,
// and so had no effect.
func isContentRejection(err error) bool {
	switch fault.KindOf(err) {
	case fault.Invalid, fault.TooLarge, fault.NotFound:
		return true
	}
	return false
}

// sharedCommand is one publish command that carries the events of several publishParts.
type sharedCommand struct {
	body  timeline.Publish
	parts []*publishPart
	from  [][]origin // from[i][j] is the origin of Part j in batch i of body
}

// origin maps a timeline.Part in a sharedCommand back to its source. Its first event is number
// `event` in publishPart number `part`.
type origin struct{ part, event int }

// compose combines the events of several publishParts into one command. The command has one batch
// per partition, and each batch keeps its events in arrival order.
func compose(parts []*publishPart) *sharedCommand {
	c := &sharedCommand{parts: parts}
	batches := make(map[base.PartitionID]int)
	for i, part := range parts {
		var run *timeline.Part
		for j := range part.events {
			if e := &part.events[j]; e.begins {
				n, ok := batches[e.id]
				if !ok {
					n = len(c.body.Batches)
					batches[e.id] = n
					c.body.Batches = append(c.body.Batches, timeline.Batch{Partition: e.id})
					c.from = append(c.from, nil)
				}
				batch := &c.body.Batches[n]
				batch.Parts = append(batch.Parts,
					timeline.Part{Request: part.id, First: uint32(e.index), Atomic: part.atomic})
				run, c.from[n] = &batch.Parts[len(batch.Parts)-1], append(c.from[n], origin{i, j})
			}
			run.Events++
		}
	}
	for n := range c.body.Batches { // the sizes are known now, so each event is copied only once
		batch, events := &c.body.Batches[n], uint32(0)
		for _, run := range batch.Parts {
			events += run.Events
		}
		batch.Events = make([]timeline.NewEvent, 0, events)
		for i, o := range c.from[n] {
			for _, e := range parts[o.part].events[o.event:][:batch.Parts[i].Events] {
				batch.Events = append(batch.Events, *e.event)
			}
		}
	}
	return c
}

// deliver gives each publishPart in the command the results of its own events.
func (c *sharedCommand) deliver(results []timeline.Published) error {
	n := 0
	for _, p := range c.parts {
		n += len(p.events)
	}
	if n != len(results) {
		return fault.New(fault.UnknownOutcome, "sent %d events, but the response has %d results", n, len(results))
	}
	byPart, all := make([][]timeline.Published, len(c.parts)), make([]timeline.Published, n)
	for i, p := range c.parts {
		byPart[i], all = all[:len(p.events)], all[len(p.events):]
	}
	for n, from := range c.from {
		for i, o := range from {
			events := c.body.Batches[n].Parts[i].Events
			copy(byPart[o.part][o.event:], results[:events])
			results = results[events:]
		}
	}
	for i, p := range c.parts {
		p.results.Store(&byPart[i])
	}
	return nil
}
