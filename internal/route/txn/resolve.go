package txn

import (
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/route/router"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/twophase"
)

const (
	// maxResolvesInFlight is how many commands with outcomes are under way to a range. Those that come
	// meanwhile share the next one.
	maxResolvesInFlight = 4
	// maxResolveBatch is how many outcomes share a command at most.
	maxResolveBatch = 32
	// cleanupInterval is how long the last word to a primary may wait, for which nobody waits. All that
	// wait end at the same time, so they share commands.
	cleanupInterval = 50 * time.Millisecond
)

// resolution is an outcome on its way to the ranges that hold its spans, one after another. The first
// one has the anchor. If it decides, and knows another outcome, the others hear nothing.
type resolution struct {
	twophase.Outcome
	decides bool
	lazy    bool // nobody waits for the answer
	done    func(twophase.Response, error)
	rest    []base.Span // behind the range that gets the outcome now
}

// resolve brings an outcome to its ranges.
func (t *Transactions) resolve(e *resolution) {
	if e.Last {
		now := time.Duration(t.store.Clock().Coarse())
		t.run.AfterFunc(cleanupInterval-now%cleanupInterval, func() { t.enqueueResolution(e) })
		return
	}
	t.enqueueResolution(e)
}

// enqueueResolution has an outcome go with the next command to its range.
func (t *Transactions) enqueueResolution(e *resolution) {
	rt, ok := t.router.Known(e.First())
	if !ok {
		t.sendResolve([]*resolution{e}, func() {}) // the router looks
		return
	}
	if t.resolutions.Add(rt.Desc.Range, e) {
		t.sendNextResolve(rt.Desc.Range)
	}
}

// sendNextResolve sends a range the outcomes that wait, until there are none.
func (t *Transactions) sendNextResolve(to base.RangeID) {
	if list := t.resolutions.Take(to); list != nil {
		t.sendResolve(list, func() { t.run.Background(func() { t.sendNextResolve(to) }) })
	}
}

// sendResolve has the range of the first outcome take over all that it has keys of, in one command. The
// others begin anew: the range was split.
func (t *Transactions) sendResolve(list []*resolution, over func()) {
	var sent, others []*resolution
	lazy := !slices.ContainsFunc(list, func(e *resolution) bool { return !e.lazy })
	o := t.newProposal(list[0].First(), messageTimeout, command.Header{Kind: command.KindResolve, Lazy: lazy},
		func(rt *router.Route) any {
			sent, others = nil, nil
			all := &twophase.Resolve{}
			for _, e := range list {
				if !rt.Desc.Span.ContainsKey(e.First()) {
					others = append(others, e)
					continue
				}
				var own twophase.Outcome
				own, e.rest = e.Within(rt.Desc.Span)
				sent, all.Outcomes = append(sent, e), append(all.Outcomes, own)
			}
			return all
		})
	o.begin(func(res command.Result, err error) {
		over()
		if sent == nil || twophase.Gone(err) { // only the range of the first was looked for
			sent, others = list[:1], list[1:]
		}
		if err == nil && len(res.Responses) != len(sent) {
			err = fault.New(fault.Corrupt, "a range gave %d answers to %d outcomes of transactions",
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

// handleResolved takes the answer of a range, and goes on with the next one.
func (t *Transactions) handleResolved(e *resolution, res command.Result, err error) {
	a, err := twophase.ResponseOf(res.Responses, err)
	rest, more := e.Next(e.rest, e.decides, a)
	if err != nil || !more {
		e.done(a, err)
		return
	}
	next := &resolution{Outcome: rest, lazy: e.lazy, done: func(_ twophase.Response, err error) { e.done(a, err) }}
	t.run.Background(func() { t.enqueueResolution(next) })
}
