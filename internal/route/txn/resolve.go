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
	// endingsSent is how many commands with outcomes are under way to a range. Those that come
	// meanwhile share the next one.
	endingsSent = 4
	// endingsShare is how many outcomes share a command at most.
	endingsShare = 32
	// lastWait is how long the last word to a primary may wait, for which nobody waits. All that
	// wait end at the same time, so they share commands.
	lastWait = 50 * time.Millisecond
)

// ending is an outcome on its way to the ranges that hold its spans, one after another. The first
// one has the anchor. If it decides, and knows another outcome, the others hear nothing.
type ending struct {
	twophase.Outcome
	decides bool
	lazy    bool // nobody waits for the answer
	done    func(twophase.Response, error)
	rest    []base.Span // behind the range that gets the outcome now
}

// resolve brings an outcome to its ranges.
func (t *Transactions) resolve(e *ending) {
	if e.Last {
		now := time.Duration(t.store.Clock().Coarse())
		t.run.AfterFunc(lastWait-now%lastWait, func() { t.share(e) })
		return
	}
	t.share(e)
}

// share has an outcome go with the next command to its range.
func (t *Transactions) share(e *ending) {
	rt, ok := t.router.Known(e.First())
	if !ok {
		t.end([]*ending{e}, func() {}) // the router looks
		return
	}
	if t.endings.Add(rt.Desc.Range, e) {
		t.endNext(rt.Desc.Range)
	}
}

// endNext sends a range the outcomes that wait, until there are none.
func (t *Transactions) endNext(to base.RangeID) {
	if list := t.endings.Take(to); list != nil {
		t.end(list, func() { t.run.Background(func() { t.endNext(to) }) })
	}
}

// end has the range of the first outcome take over all that it has keys of, in one command. The
// others begin anew: the range was split.
func (t *Transactions) end(list []*ending, over func()) {
	var sent, others []*ending
	lazy := !slices.ContainsFunc(list, func(e *ending) bool { return !e.lazy })
	o := t.order(list[0].First(), messageTime, command.Header{Kind: command.KindResolve, Lazy: lazy},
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
			t.ended(e, own, err)
		}
		for _, e := range others {
			t.run.Background(func() { t.share(e) })
		}
	})
}

// ended takes the answer of a range, and goes on with the next one.
func (t *Transactions) ended(e *ending, res command.Result, err error) {
	a, err := twophase.ResponseOf(res.Responses, err)
	rest, more := e.Next(e.rest, e.decides, a)
	if err != nil || !more {
		e.done(a, err)
		return
	}
	next := &ending{Outcome: rest, lazy: e.lazy, done: func(_ twophase.Response, err error) { e.done(a, err) }}
	t.run.Background(func() { t.share(next) })
}
