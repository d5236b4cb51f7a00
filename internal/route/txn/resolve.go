package txn

import (
	"context"
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/coalesce"
	"github.com/almanacdb/almanac/internal/network/spans"
	"github.com/almanacdb/almanac/internal/route/router"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/twophase"
)

const (
	// maxResolvesInFlight is the maximum number of Resolve commands in flight to one range for
	// which a client waits. Outcomes that arrive at the limit are batched into the next command.
	maxResolvesInFlight = 4
	// maxResolveBatch is the maximum number of outcomes in one Resolve command.
	maxResolveBatch = 32
	// cleanupDelay is how long the deletion of a finished transaction's record waits for a Resolve
	// command that it can join.
	cleanupDelay = 50 * time.Millisecond
)

// resolution delivers a transaction's outcome (commit or abort) to the ranges that hold its locks,
// one range after another. If Anchor is set, it starts with the range that holds the transaction
// record.
//
// If the field `decides` is set, the outcome is only a proposal. If the transaction record already
// holds the opposite outcome, the proposal is not delivered to the other ranges.
type resolution struct {
	twophase.Outcome
	ctx     context.Context // only for its trace
	decides bool
	lazy    bool // no client waits for the response
	done    func(twophase.Response, error)
	rest    []base.Span // spans in later ranges, to which the outcome must still be sent
}

// resolutionQueue queues the outcomes of transactions for each range, so that one Resolve command
// can carry several outcomes.
type resolutionQueue = coalesce.Queue[base.RangeID, *resolution]

// resolve sends a transaction's outcome (commit or abort) to the ranges that hold its locks.
func (t *Transactions) resolve(e *resolution) {
	rt, ok := t.router.CachedRoute(e.First())
	if !ok || !e.Last {
		t.enqueueResolution(e)
		return
	}
	t.deferCleanup(rt.Desc.Range, e)
}

// deferCleanup lets the deletion of a record wait for a Resolve command to its range. The delay is
// harmless, because the transaction holds no more locks.
func (t *Transactions) deferCleanup(to base.RangeID, e *resolution) {
	t.mu.Lock()
	waiting, armed := t.cleanups[to]
	t.cleanups[to] = append(waiting, e)
	t.mu.Unlock()
	if !armed {
		t.run.AfterFunc(cleanupDelay, func() { t.flushCleanups(to) })
	}
}

// flushCleanups sends the deletions of records that have found no Resolve command to join.
func (t *Transactions) flushCleanups(to base.RangeID) {
	t.mu.Lock()
	left := t.cleanups[to]
	delete(t.cleanups, to)
	t.mu.Unlock()
	for list := range slices.Chunk(left, maxResolveBatch) {
		t.sendResolve(list, func() {})
	}
}

// withCleanups adds the deletions of records that are waiting for a range to a batch of outcomes.
func (t *Transactions) withCleanups(to base.RangeID, list []*resolution) []*resolution {
	t.mu.Lock()
	defer t.mu.Unlock()
	if waiting := t.cleanups[to]; len(waiting) > 0 {
		n := min(len(waiting), maxResolveBatch)
		list = slices.Concat(list, waiting[:n])
		t.cleanups[to] = waiting[n:] // even an empty entry stays, because its timer still runs
	}
	return list
}

// enqueueResolution queues a transaction's outcome for the range that holds the key e.First(). A
// later Resolve command delivers the outcome to that range.
func (t *Transactions) enqueueResolution(e *resolution) {
	rt, ok := t.router.CachedRoute(e.First())
	if !ok {
		t.sendResolve([]*resolution{e}, func() {}) // the range is unknown, so this outcome cannot join a batch
		return
	}
	q := &t.resolutions
	if e.lazy {
		q = &t.lazyResolutions
	}
	mustSend := q.Add(rt.Desc.Range, e)
	if mustSend {
		t.sendNextResolve(q, rt.Desc.Range)
	}
}

// sendNextResolve sends the transaction outcomes that are queued for one range. It sends one batch
// at a time, until the queue is empty.
func (t *Transactions) sendNextResolve(q *resolutionQueue, to base.RangeID) {
	if list := q.Take(to); list != nil {
		t.sendResolve(t.withCleanups(to, list), func() { t.run.Background(func() { t.sendNextResolve(q, to) }) })
	}
}

// sendResolve sends a batch of transaction outcomes to one range, in a single Resolve command. The
// first outcome in the list determines the range. If that range has been split in the meantime,
// some outcomes may now belong to other ranges. sendResolve queues those again.
func (t *Transactions) sendResolve(list []*resolution, over func()) {
	var sent, others []*resolution
	lazy := !slices.ContainsFunc(list, func(e *resolution) bool { return !e.lazy })
	o := t.newProposal(list[0].First(), messageTimeout, command.Header{Kind: command.KindResolve, Lazy: lazy},
		func(rt *router.Route) any {
			// Each attempt of the proposal divides the list again, by the route that it uses.
			sent = nil
			others = nil
			all := &twophase.Resolve{}
			for _, e := range list {
				if !rt.Desc.Span.ContainsKey(e.First()) {
					others = append(others, e)
					continue
				}
				var own twophase.Outcome
				own, e.rest = e.Within(rt.Desc.Span)
				sent = append(sent, e)
				all.Outcomes = append(all.Outcomes, own)
			}
			return all
		})
	firstSampled := max(0, slices.IndexFunc(list, func(e *resolution) bool { return spans.Sampled(e.ctx) }))
	o.begin(list[firstSampled].ctx, func(res command.Result, err error) {
		over()
		if sent == nil || twophase.Gone(err) { // the error applies only to list[0], so queue the other outcomes again
			sent = list[:1]
			others = list[1:]
		}
		if err == nil && len(res.Responses) != len(sent) {
			err = fault.New(fault.Corrupt, "a range returned %d responses, but was sent %d commit or abort decisions",
				len(res.Responses), len(sent))
		}
		for i, e := range sent {
			own := res
			if err == nil {
				own.Responses = res.Responses[i : i+1]
			}
			t.handleResolved(e, own, err)
		}
		for _, e := range others {
			t.run.Background(func() { t.enqueueResolution(e) })
		}
	})
}

// handleResolved processes a range's response after that range was told to commit or abort a
// transaction. If the transaction has locks in more ranges, handleResolved forwards the outcome to
// the next one.
func (t *Transactions) handleResolved(e *resolution, res command.Result, err error) {
	a, err := twophase.ResponseOf(res.Responses, err)
	rest, more := e.Next(e.rest, e.decides, a)
	if err != nil || !more {
		e.done(a, err)
		return
	}
	// The machine gets the response of the first range, which alone can decide the outcome.
	next := &resolution{
		Outcome: rest, ctx: e.ctx, lazy: e.lazy, done: func(_ twophase.Response, err error) { e.done(a, err) },
	}
	t.run.Background(func() { t.enqueueResolution(next) })
}
