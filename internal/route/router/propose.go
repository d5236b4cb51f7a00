package router

import (
	"bytes"
	"context"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/plant"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
)

// ShortestBegun is the shortest timeout of a begun request: the store looks at the deadlines of
// its calls with every tick only.
const ShortestBegun = time.Second

// proposal is a Task that has a command ordered.
type proposal struct {
	Request
	header command.Header
	body   any
	result command.Result
	done   func(*mvcc.TxnResult, base.Timestamp, error) // of a transaction that was begun
}

func newProposal(span base.Span, h command.Header, body any) *proposal {
	p := &proposal{header: h, body: body}
	p.Task, p.Span, p.Writes, p.Gated = p, span, true, h.Kind.Gated()
	return p
}

// Send implements Task.
func (p *proposal) Send(q *Request) {
	if !q.Sent() {
		return
	}
	h := p.header
	h.IsRetry = h.IsRetry || h.Request != (base.RequestID{}) && q.ambiguous != nil
	p.router.Order(q, q.AttemptTimeout(), h, p.body, p.ordered)
}

func (p *proposal) ordered(res command.Result, err error) {
	p.result = res
	p.HandleResponse(Verdict(res, err))
}

// Verdict returns the outcome of a command for Request.Answer.
func Verdict(res command.Result, err error) error {
	if err = res.Outcome(err); res.Rejection == nil || safeToRetry(err) || res.Rejection.Kind == fault.Locked ||
		res.Rejection.Kind == fault.Busy {
		return err
	}
	return finalError{err}
}

// Done implements Task.
func (p *proposal) Done(err error) {
	if err != nil {
		p.done(nil, 0, err)
		return
	}
	p.done(p.result.Txn, p.result.Timestamp, nil)
}

// Order has a command ordered in one try of a request. The command carries the span epoch of the
// route that the try was planned with: a range whose span changed since refuses it. done is
// called once, within timeout, on a goroutine that must not be blocked.
func (r *Router) Order(
	q *Request, timeout time.Duration, h command.Header, body any, done func(command.Result, error),
) {
	rt := q.Route()
	h.SpanEpoch = rt.Desc.SpanEpoch
	env, err := command.Encode(h, body)
	if err != nil {
		done(command.Result{}, err)
		return
	}
	to := q.Leader()
	if to == r.store.Node() {
		r.store.Propose(r.store.Node(), rt.Desc.Range, env, r.store.Clock().Coarse().Add(timeout), done)
		return
	}
	r.peers.Call(to, wire.MethodPropose, rt.Desc.Range, env, timeout, func(body []byte, err error) {
		var res *command.Result
		if err == nil {
			res, err = command.DecodeResult(body)
		}
		if err != nil {
			done(command.Result{}, err)
			return
		}
		done(*res, nil)
	})
}

// Call asks the orderer of a request's range, in one try of the request.
func (r *Router) Call(q *Request, m wire.Method, body []byte, done func([]byte, error)) {
	r.peers.Call(q.Leader(), m, q.Route().Desc.Range, body, q.Left(), done)
}

// Propose has a command ordered that does no harm when done twice: it is tried again even if its
// outcome is unknown. WrongRange says that several ranges hold the span.
func (r *Router) Propose(ctx context.Context, span base.Span, h command.Header, body any) (command.Result, error) {
	p := newProposal(span, h, body)
	p.Repeatable = true
	if err := r.do(ctx, &p.Request); err != nil {
		return command.Result{}, err
	}
	return p.result, nil
}

// ProposeEach has a command ordered by each range that holds a part of a span, one after another.
// body makes the command for the part in one range. Repeatable commands do no harm when done twice.
// The router's timeout holds for each range, because there may be thousands.
func (r *Router) ProposeEach(
	ctx context.Context, span base.Span, h command.Header, repeatable bool, body func(part base.Span) any,
) error {
	for len(span.End) == 0 || bytes.Compare(span.Start, span.End) < 0 {
		each := &Request{Span: base.PointSpan(span.Start), Writes: true, Repeatable: repeatable}
		var end []byte
		each.Task = Attempt(func(q *Request) {
			part := span
			if e := q.route.Desc.Span.End; len(e) > 0 && (len(part.End) == 0 || bytes.Compare(e, part.End) < 0) {
				part.End = e
			}
			end = part.End
			q.Sent()
			r.Order(q, q.Left(), h, body(part), func(res command.Result, err error) {
				q.HandleResponse(res.Outcome(err))
			})
		})
		if err := r.do(ctx, each); err != nil {
			return err
		}
		if len(end) == 0 || h.Kind == command.KindSetGCThreshold && plant.On(plant.CompactionHalf) {
			return nil
		}
		span.Start = end
	}
	return nil
}

// Txn commits a transaction in one log entry and returns its commit timestamp. If an outcome is
// unknown, the transaction is tried again (K10); a client may do so too, and then names it in by.
func (r *Router) Txn(
	ctx context.Context, by base.RequestAttempt, txn *mvcc.Txn,
) (*mvcc.TxnResult, base.Timestamp, error) {
	p, ok := r.newTxn(by, txn)
	if !ok {
		if !hullOf(txn).nonEmpty {
			return nil, 0, fault.New(fault.Invalid, "the transaction touches no key").WithRemedy("name at least one")
		}
		if err := r.CheckRequest(ctx, by.Request); err != nil {
			return nil, 0, err
		}
		return r.Txn(ctx, by, txn)
	}
	if err := r.commit(ctx, p); err != nil {
		return nil, 0, err
	}
	return p.result.Txn, p.result.Timestamp, nil
}

// Commit does an update in one log entry and returns its commit timestamp. It is tried again as Txn
// is.
func (r *Router) Commit(ctx context.Context, by base.RequestAttempt, u *mvcc.Update) (base.Timestamp, error) {
	if !r.NameRequest(&by.Request) {
		if err := r.CheckRequest(ctx, by.Request); err != nil {
			return 0, err
		}
	}
	var h hull
	for _, span := range u.Reads {
		h.add(span, span.Start)
	}
	for i := range u.Writes {
		h.add(base.PointSpan(u.Writes[i].Key), u.Writes[i].Key)
	}
	p := newIdempotent(command.KindUpdate, by, u, &h)
	if err := r.commit(ctx, p); err != nil {
		return 0, err // the command may still be under way
	}
	return p.result.Timestamp, nil
}

// commit has a command with a request id ordered.
func (r *Router) commit(ctx context.Context, p *proposal) error {
	timeout := r.timeout(r.opts.Timeout)
	if at, ok := ctx.Deadline(); ok {
		timeout = min(timeout, withCallerMargin(time.Until(at)))
	}
	if timeout < ShortestBegun { // else the store's own deadlines do, without a timer
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, timeout)
		defer cancel()
	}
	return r.await(ctx, timeout, &p.Request)
}

// BeginTxn begins a transaction. done is called once, within timeout, which is not below
// ShortestBegun, on a goroutine that must not be blocked. False means that nothing was begun:
// Txn can do it.
func (r *Router) BeginTxn(
	ctx context.Context, timeout time.Duration, by base.RequestAttempt, txn *mvcc.Txn,
	done func(*mvcc.TxnResult, base.Timestamp, error),
) bool {
	p, ok := r.newTxn(by, txn)
	if !ok {
		return false
	}
	p.done = done
	return r.Begin(ctx, timeout, &p.Request)
}

// newTxn returns a transaction to be ordered, which has a request id: that of its client, or a new
// one. ok is false if it touches no key, or CheckRequest must come first.
func (r *Router) newTxn(by base.RequestAttempt, txn *mvcc.Txn) (p *proposal, ok bool) {
	h := hullOf(txn)
	if !h.nonEmpty || !r.NameRequest(&by.Request) {
		return nil, false
	}
	return newIdempotent(command.KindTxn, by, txn, &h), true
}

// newIdempotent returns a command for the range that holds a hull. It has a request id.
func newIdempotent(k command.Kind, by base.RequestAttempt, body any, h *hull) *proposal {
	p := newProposal(h.span, command.Header{Kind: k, RequestAttempt: by}, body)
	p.Repeatable, p.Last = true, h.last
	if by.IsRetry {
		p.ambiguous = errEarlierAttempt
	}
	return p
}

var errEarlierAttempt = fault.New(fault.UnknownOutcome, "an earlier try of the write may or may not take effect")

// maxRequestTimeLead is how far a client's idea of the oracle's time may be ahead: a new oracle may begin
// behind the last one. Such a request is tried until the oracle has reached its time.
const maxRequestTimeLead = 5 * time.Second

// NameRequest names a write that its client has not named. It returns false if this node does not
// know that the time of the request is near: CheckRequest asks.
func (r *Router) NameRequest(id *base.RequestID) bool {
	if *id == (base.RequestID{}) {
		*id = r.store.Timestamps().NewRequest()
		return *id != base.RequestID{}
	}
	return id.Since().Millis() <= r.store.Timestamps().OracleTime()+maxRequestTimeLead.Milliseconds()
}

// CheckRequest refuses a request that begins with a time that the oracle will not reach soon.
// Afterwards NameRequest returns true.
func (r *Router) CheckRequest(ctx context.Context, id base.RequestID) error {
	fresh, err := r.FreshTimestamp(ctx)
	if err == nil && id.Since().Millis() > fresh.Millis()+maxRequestTimeLead.Milliseconds() {
		err = fault.New(fault.Invalid, "the request's number begins with the time %d ms, and the oracle is at %d ms",
			id.Since().Millis(), fresh.Millis()).
			WithRemedy("begin request numbers with a time that a server told")
	}
	return err
}

// Join returns the smallest span that holds two.
func Join(a, b base.Span) base.Span {
	if bytes.Compare(b.Start, a.Start) < 0 {
		a.Start = b.Start
	}
	if len(b.End) == 0 || (len(a.End) > 0 && bytes.Compare(b.End, a.End) > 0) {
		a.End = b.End
	}
	return a
}

// hull grows to the smallest span that holds all that was added.
type hull struct {
	span     base.Span
	last     []byte // the last key that was named
	nonEmpty bool
}

// add adds a span that names a key.
func (h *hull) add(s base.Span, named []byte) {
	if h.nonEmpty {
		s = Join(h.span, s)
	}
	if h.span, h.nonEmpty = s, true; bytes.Compare(named, h.last) > 0 {
		h.last = named
	}
}

// hullOf returns the hull of all keys that a transaction touches.
func hullOf(txn *mvcc.Txn) (h hull) {
	h.txn(txn)
	return h
}

func (h *hull) txn(txn *mvcc.Txn) {
	for i := range txn.Compares {
		h.add(txn.Compares[i].Span, txn.Compares[i].Span.Start)
	}
	for _, branch := range [...][]mvcc.Op{txn.Then, txn.Else} {
		for i := range branch {
			if op := &branch[i]; op.Kind != mvcc.OpTxn {
				h.add(op.Span, op.Span.Start)
			} else {
				h.txn(op.Txn)
			}
		}
	}
}
