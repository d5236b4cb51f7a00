package router

import (
	"bytes"
	"cmp"
	"context"
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/cluster/rpc"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/transport"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/lease"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
)

// MinAsyncTimeout is the shortest timeout allowed for an asynchronous request (see Begin). The
// store enforces the timeouts of such requests, and checks them only once per tick.
const MinAsyncTimeout = time.Second

// proposal is a Task that proposes a command to the leader of a range.
type proposal struct {
	Request
	header command.Header
	body   any
	result command.Result
	done   func(*mvcc.TxnResult, base.Timestamp, error) // callback of BeginTxn
}

func newProposal(span base.Span, h command.Header, body any) *proposal {
	p := &proposal{header: h, body: body}
	p.Task = p
	p.Span = span
	p.Writes = true
	p.Gated = h.Kind.Gated()
	return p
}

// Send implements Task.
func (p *proposal) Send(q *Request) {
	if !q.Sent() {
		return
	}
	h := p.header
	hasRequestID := h.Request != base.RequestID{}
	if hasRequestID && q.ambiguous != nil {
		h.IsRetry = true // An earlier attempt may have taken effect.
	}
	p.router.Order(q, q.AttemptTimeout(), h, p.body, p.ordered)
}

func (p *proposal) ordered(res command.Result, err error) {
	p.result = res
	p.HandleResponse(Verdict(res, err))
}

// Verdict converts the result of a command into the error to pass to Request.HandleResponse. If the
// state machine rejected the command and no retry could succeed, Verdict marks the error as final.
// A final error is the outcome of the whole request, and not only of this attempt.
func Verdict(res command.Result, err error) error {
	err = res.Outcome(err)
	if res.Rejection == nil {
		return err
	}
	blocked := res.Rejection.Kind == fault.Locked || res.Rejection.Kind == fault.Busy
	if safeToRetry(err) || blocked {
		return err // A later attempt may succeed.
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

// Order makes one attempt of the request q, by proposing a command to the range's leader. It calls
// the callback `done` once, before the timeout expires, unless the leader reports that the command
// is queued. The callback must not block.
//
// The command carries the range's span epoch, as known to the route cache. That epoch is the
// version of the range's boundaries. The range rejects the command if its boundaries have changed
// since that version.
func (r *Router) Order(
	q *Request, timeout time.Duration, h command.Header, body any, done func(command.Result, error),
) {
	r.OrderShared(q, nil, timeout, q.Queued, h, body, done)
}

// OrderShared is like Order, for a command that carries several requests and uses the route of q.
// The list `traced` has those whose attempts have spans. The first is the parent of the call. The
// callback `queued` must call Request.Queued for all the requests.
func (r *Router) OrderShared(
	q *Request, traced []*Request, timeout time.Duration, queued rpc.Queued, h command.Header, body any,
	done func(command.Result, error),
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
		r.store.ProposePatiently(to, rt.Desc.Range, env, r.store.Clock().Coarse().Add(timeout), queued, done)
		return
	}
	parent := q.traceCall(to)
	for _, other := range slices.Backward(traced) {
		parent = cmp.Or(other.traceCall(to), parent)
	}
	// Acks, extensions and timestamp requests must not wait behind the writes of clients (O2).
	class := transport.ClassCalls
	fromClient := h.Kind.Gated() || h.Kind == command.KindPrewrite
	if fromClient {
		class = transport.ClassWrites
	}
	call := &wire.Call{Method: wire.MethodPropose, Range: rt.Desc.Range, Body: env, Trace: parent}
	r.peers.CallPatiently(class, to, call, timeout, queued, func(body []byte, err error) {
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

// Call makes one attempt of the request q, by sending an RPC to the leader of its range.
func (r *Router) Call(q *Request, m wire.Method, body []byte, done func([]byte, error)) {
	q.call(q.Leader(), m, q.Route().Desc.Range, body, q.TimeLeft(), done)
}

// Propose proposes an idempotent command, and retries it even if the outcome of an attempt is
// unknown. It fails with WrongRange if the span lies in several ranges.
func (r *Router) Propose(ctx context.Context, span base.Span, h command.Header, body any) (command.Result, error) {
	p := newProposal(span, h, body)
	p.Idempotent = true
	if err := r.do(ctx, &p.Request); err != nil {
		return command.Result{}, err
	}
	return p.result, nil
}

// ProposeEach proposes one command to each range that overlaps a span, one range after another. The
// callback `body` receives the range's part of the span, and builds the command. Set `repeatable`
// if the commands are idempotent. The router's timeout applies to each range separately, because
// there may be thousands of ranges.
func (r *Router) ProposeEach(
	ctx context.Context, span base.Span, h command.Header, repeatable bool, body func(part base.Span) any,
) error {
	for len(span.End) == 0 || bytes.Compare(span.Start, span.End) < 0 {
		each := &Request{Span: base.PointSpan(span.Start), Writes: true, Idempotent: repeatable}
		var end []byte
		each.Task = Attempt(func(q *Request) {
			part := span
			if e := q.route.Desc.Span.End; len(e) > 0 && (len(part.End) == 0 || bytes.Compare(e, part.End) < 0) {
				part.End = e
			}
			end = part.End
			q.Sent()
			r.Order(q, q.TimeLeft(), h, body(part), func(res command.Result, err error) {
				q.HandleResponse(res.Outcome(err))
			})
		})
		if err := r.do(ctx, each); err != nil {
			return err
		}
		if len(end) == 0 {
			return nil
		}
		span.Start = end
	}
	return nil
}

// Txn commits a transaction in one log entry and returns its result and commit timestamp. It
// retries after an unknown outcome, which is safe because the range deduplicates by request ID
// (K10). If the client supplied its own request ID, the caller passes it in by.Request.
func (r *Router) Txn(
	ctx context.Context, by base.RequestAttempt, txn *mvcc.Txn,
) (*mvcc.TxnResult, base.Timestamp, error) {
	p, ok := r.newTxn(by, txn)
	if !ok {
		if !hullOf(txn).nonEmpty {
			return nil, 0, fault.New(fault.Invalid, "the transaction does not read or write any key").
				WithRemedy("specify at least one key")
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

// Commit commits an update in one log entry and returns its commit timestamp. It retries in the
// same way as Txn.
func (r *Router) Commit(ctx context.Context, by base.RequestAttempt, u *mvcc.Update) (base.Timestamp, error) {
	if !r.AssignRequestID(&by.Request) {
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
		return 0, err // do not read p.result: the command may still be in flight
	}
	return p.result.Timestamp, nil
}

// commit proposes a command that has a request ID, and waits for the result.
func (r *Router) commit(ctx context.Context, p *proposal) error {
	timeout := r.timeout(r.opts.Timeout)
	if at, ok := ctx.Deadline(); ok {
		timeout = min(timeout, withCallerMargin(time.Until(at)))
	}
	if timeout < MinAsyncTimeout { // the store checks deadlines only once per tick, so it would miss a short timeout
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, timeout)
		defer cancel()
	}
	return r.await(ctx, timeout, &p.Request)
}

// BeginTxn is the asynchronous form of Txn. It calls the callback `done` once, before the timeout
// expires. The callback must not block, and the timeout must be at least MinAsyncTimeout. If
// BeginTxn returns false, it has started nothing, and the caller should fall back to Txn.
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

// newTxn returns the proposal for a transaction. It uses the client's request ID, or generates one.
// It returns false if the transaction touches no key, or if the caller must call CheckRequest
// first.
func (r *Router) newTxn(by base.RequestAttempt, txn *mvcc.Txn) (p *proposal, ok bool) {
	h := hullOf(txn)
	if !h.nonEmpty || !r.AssignRequestID(&by.Request) {
		return nil, false
	}
	return newIdempotent(command.KindTxn, by, txn, &h), true
}

// newIdempotent returns a proposal for the range that holds h.span. The command has a request ID,
// so it is safe to retry.
func newIdempotent(k command.Kind, by base.RequestAttempt, body any, h *hull) *proposal {
	p := newProposal(h.span, command.Header{Kind: k, RequestAttempt: by}, body)
	p.Idempotent = true
	p.Last = h.last
	if by.IsRetry {
		p.ambiguous = errEarlierAttempt
	}
	return p
}

var errEarlierAttempt = fault.New(fault.UnknownOutcome, "an earlier attempt of the write may or may not take effect")

// maxRequestTimeLead is how far the time in a request ID may be ahead of the timestamp oracle's
// clock. A small difference is legitimate, because a new oracle's clock may lag the old one's after
// a failover. The router retries a request within this limit until the oracle has caught up.
const maxRequestTimeLead = 5 * time.Second

// AssignRequestID generates a request ID if the client supplied none. Otherwise it checks that the
// time embedded in the client's ID is not too far in the future.
//
// In both cases, it relies on this node's estimate of the timestamp oracle's current time. It
// returns false if that estimate is missing or may be too old. The caller must then call
// CheckRequest, which asks the oracle.
func (r *Router) AssignRequestID(id *base.RequestID) bool {
	if *id == (base.RequestID{}) {
		*id = r.store.Timestamps().NewRequest()
		return *id != base.RequestID{}
	}
	return id.Since().Millis() <= r.store.Timestamps().OracleTime()+maxRequestTimeLead.Milliseconds()
}

// EnsureRequestID is like AssignRequestID, but asks the oracle if necessary.
func (r *Router) EnsureRequestID(ctx context.Context, id *base.RequestID) error {
	if r.AssignRequestID(id) {
		return nil
	}
	if err := r.CheckRequest(ctx, *id); err != nil {
		return err
	}
	r.AssignRequestID(id) // now succeeds: CheckRequest has fetched the timestamp that an ID needs
	return nil
}

// CheckRequest validates the time that is embedded in a request ID. It fetches a fresh timestamp
// from the oracle, and rejects the ID if its time is too far ahead of that timestamp. After
// CheckRequest has succeeded, a call of AssignRequestID returns true.
func (r *Router) CheckRequest(ctx context.Context, id base.RequestID) error {
	fresh, err := r.FreshTimestamp(ctx)
	if err != nil {
		return err
	}
	if id.Since().Millis() > fresh.Millis()+maxRequestTimeLead.Milliseconds() {
		return fault.New(fault.Invalid, "the time in the request ID, %d ms, is ahead of the cluster's time, %d ms",
			id.Since().Millis(), fresh.Millis()).
			WithRemedy("generate request IDs from a time that a server returned")
	}
	return nil
}

// Join returns the smallest span that contains both a and b.
func Join(a, b base.Span) base.Span {
	if bytes.Compare(b.Start, a.Start) < 0 {
		a.Start = b.Start
	}
	if len(b.End) == 0 || (len(a.End) > 0 && bytes.Compare(b.End, a.End) > 0) {
		a.End = b.End
	}
	return a
}

// hull computes the smallest span that contains a set of spans. The caller adds those spans one by
// one.
type hull struct {
	span     base.Span
	last     []byte // the highest key that the request explicitly names
	nonEmpty bool
}

// add extends the hull to contain the span s. The argument `named` is the key that the request used
// to specify s. The hull keeps the highest such key in h.last.
func (h *hull) add(s base.Span, named []byte) {
	if h.nonEmpty {
		s = Join(h.span, s)
	}
	h.span = s
	h.nonEmpty = true
	if bytes.Compare(named, h.last) > 0 {
		h.last = named
	}
}

// hullOf returns the smallest span that contains all keys that a transaction touches, as a hull.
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
				if op.Lease != 0 {
					key := lease.KeyBeside(op.Span.Start, op.Lease)
					h.add(base.PointSpan(key), key)
				}
			} else {
				h.txn(op.Txn)
			}
		}
	}
}
