package txn

import (
	"context"
	"sync"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/spans"
	"github.com/almanacdb/almanac/internal/route/router"
	"github.com/almanacdb/almanac/internal/statemachine/command"
)

// proposal is a router request that proposes a command to the range that holds a key.
type proposal struct {
	router.Request
	router    *router.Router
	header    command.Header
	body      func(*router.Route) any
	timeout   time.Duration
	result    command.Result
	ambiguous bool // an attempt got no response, and may still take effect
	done      func(command.Result, error)

	// mu keeps `body` and `done` apart, because they share variables and the request can expire
	// during Send.
	mu    sync.Mutex
	ended bool
}

func (t *Transactions) newProposal(
	key []byte, limit time.Duration, h command.Header, body func(*router.Route) any,
) *proposal {
	o := &proposal{router: t.router, header: h, body: body, timeout: t.router.CommitTimeout(limit)}
	o.Task = o
	o.Span = base.PointSpan(key)
	o.Writes = true
	o.Idempotent = true
	return o
}

// begin starts the request, which continues the trace of ctx and outlives its deadline.
func (o *proposal) begin(ctx context.Context, done func(command.Result, error)) {
	o.done = done
	o.router.Begin(spans.Detach(ctx), o.timeout, &o.Request)
}

// Send implements router.Task.
func (o *proposal) Send(q *router.Request) {
	if !q.Sent() {
		return
	}
	o.mu.Lock()
	if o.ended {
		o.mu.Unlock()
		return
	}
	body := o.body(q.Route())
	o.mu.Unlock()
	o.router.Order(q, q.AttemptTimeout(), o.header, body, func(res command.Result, err error) {
		o.result = res
		if fault.KindOf(err) == fault.UnknownOutcome {
			o.ambiguous = true
		}
		q.HandleResponse(router.Verdict(res, err))
	})
}

// Done implements router.Task.
func (o *proposal) Done(err error) {
	o.mu.Lock()
	o.ended = true
	o.mu.Unlock()
	if err != nil {
		o.done(command.Result{}, err)
		return
	}
	o.done(o.result, nil)
}

// mayTakeEffect reports whether the command might still be applied, although the proposal failed
// with err. That is the case if any attempt had an unknown outcome. The error tells this for the
// last attempt, and o.ambiguous tells it for the earlier ones.
func (o *proposal) mayTakeEffect(err error) bool {
	return fault.KindOf(err) == fault.UnknownOutcome || o.ambiguous
}
