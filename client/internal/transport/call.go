package transport

import (
	"context"
	"errors"
	"math"
	"time"

	"google.golang.org/protobuf/proto"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/retry"
	"github.com/almanacdb/almanac/client/internal/rpcerr"
	"github.com/almanacdb/almanac/client/internal/window"
)

// Patience says how much a call would lose by giving up.
type Patience uint8

// These are the degrees of patience.
const (
	Ordinary Patience = iota
	// A continuing call resumes a stream, or requests a later page. It waits for a rate limit,
	// because starting over might never finish.
	Continuing
	// A transactional call is also exempt from the default retry limits, because Client.Update
	// retries a transaction until its context ends.
	Transactional
)

// Source selects a replica of a range. Any value but the constants is the ID of a node.
type Source uint64

// These are the sources that name no node.
const (
	Auto   Source = 0 // any replica that can serve a read
	Leader Source = math.MaxUint64
)

// Target selects the server of a call.
type Target struct {
	in  place
	to  Source // which replica of the key's range to use
	key []byte // the routing key; nil means that any node will do
}

// KeyTarget selects a replica of a key's range. With a nil key, any node will do.
func KeyTarget(keyspace string, key []byte, to Source) Target {
	return Target{place{keyspace: keyspace}, to, key}
}

// NodeTarget selects a node, if the pool is connected to it.
func NodeTarget(id uint64) Target { return Target{to: Source(id), key: []byte{}} }

// Call holds the retry state of one call. Only Pool is required.
type Call struct {
	Pool     *Pool
	Class    retry.Class
	Patience Patience
	ID       *almanacv1.RequestId // nil if the call has no request ID
	Target   Target
	// Urgent is set if the call must not wait in a window, because it acks a job or other calls
	// wait for it.
	Urgent bool

	began       time.Time     // when the call, or its last attempt, began
	until       time.Time     // no attempt starts after this time
	n           int           // the number of retries so far
	lastErr     *rpcerr.Error // the error of the previous attempt; nil during the first one
	ambiguous   *rpcerr.Error // the error of an earlier attempt of a write whose outcome is unknown, or nil
	next        *Server       // overrides the target for the next attempt; may be nil
	unreachable unreachable
	silence     silence // of the last attempt
}

// enter waits for a place in the window of reads or of writes, which the call keeps during its
// retries.
func (c *Call) enter(
	ctx context.Context, deadline time.Time, request proto.Message, bytes int,
) (window.Place, *rpcerr.Error) {
	kind := func() string { return kindOf(request) }
	switch {
	case c.Urgent:
		return window.Place{}, nil
	case c.Class.Writes():
		return c.Pool.writes.Enter(ctx, deadline, bytes, kind)
	}
	return c.Pool.reads.Enter(ctx, deadline, bytes, kind)
}

// kindOf returns a text that is equal for requests that probably wait for the same thing.
func kindOf(request proto.Message) string {
	kind := string(proto.MessageName(request))
	switch r := request.(type) {
	case *almanacv1.StreamCall:
		m := r.ProtoReflect()
		if field := m.WhichOneof(m.Descriptor().Oneofs().ByName("request")); field != nil {
			return kindOf(m.Get(field).Message().Interface())
		}
	case *almanacv1.PutRequest, *almanacv1.DeleteRequest, *almanacv1.TxnRequest:
		// These share a kind, so that the writes of a key stay in order.
		return "write " + request.(interface{ GetKeyspace() string }).GetKeyspace()
	case *almanacv1.CommitRequest:
		for _, item := range r.Items {
			if publish := item.GetPublish(); publish != nil {
				return kind + " " + publish.Topic
			}
		}
	case interface{ GetTopic() string }:
		return kind + " " + r.GetTopic()
	case interface{ GetKeyspace() string }:
		return kind + " " + r.GetKeyspace()
	}
	return kind
}

// WithTimeout adds the client's default timeout to ctx if ctx has no deadline.
func (p *Pool) WithTimeout(ctx context.Context) (context.Context, context.CancelFunc) {
	if _, ok := ctx.Deadline(); ok || p.Options.Timeout < 0 {
		return ctx, func() {}
	}
	return context.WithTimeout(ctx, p.Options.Timeout)
}

// server returns the server for this attempt.
func (c *Call) server() *Server {
	if c.next != nil {
		return c.next
	}
	if r := &c.Target; r.key != nil {
		if s := c.Pool.routes.server(r.to, r.in, r.key); s != nil {
			return s
		}
	}
	return c.Pool.current()
}

// HandleFailure decides whether to retry after an attempt failed with e. If so, it waits for the
// backoff delay and returns nil.
//
// Otherwise it returns the call's final error. That error has ReasonUnknownOutcome if any attempt
// of a write may have taken effect.
func (c *Call) HandleFailure(ctx context.Context, from *Server, e *rpcerr.Error) *rpcerr.Error {
	if c.ID != nil || c.Class.Writes() {
		e = rpcerr.AsWrite(e)
	}
	if c.ID != nil && e.Reason == rpcerr.ReasonUnknownOutcome {
		c.ID.Again = true
	}
	if c.Class.Writes() && rpcerr.IsUnknown(e) {
		c.ambiguous = e
	}
	if e = c.backOff(ctx, from, e); e == nil || c.ambiguous == nil || retry.Conclusive(e) {
		return e
	}
	return rpcerr.UnknownOutcome(c.ambiguous, e)
}

// last reports whether the current attempt is the last one permitted.
func (c *Call) last() bool {
	return c.Pool.Options.RetryFor < 0 || c.n > 0 && time.Now().After(c.until)
}

// backOff decides whether to retry. If so, it chooses the server for the next attempt and waits for
// the backoff delay. It does not consider whether an earlier attempt may have taken effect;
// HandleFailure does that.
func (c *Call) backOff(ctx context.Context, from *Server, e *rpcerr.Error) *rpcerr.Error {
	if deadline, ok := ctx.Deadline(); ok {
		rpcerr.AttributeToDeadline(e, c.began, deadline)
	}
	if errors.Is(e.Unwrap(), context.DeadlineExceeded) && !c.silence.showsLife(from) {
		c.Pool.failOver(from) // The node may be hung.
	}
	// A write with an unknown outcome must wait for a rate limit, to learn that outcome.
	limited := e.Reason == rpcerr.ReasonRateLimited && (c.Patience > Ordinary || c.ambiguous != nil)
	again := c.Class.MayRetry(e) || limited || c.outlastsServer(ctx, e)
	switch {
	case !again && e.Reason == rpcerr.ReasonDeadline && e.Remedy == "" && c.lastErr != nil:
		return rpcerr.Interrupted(context.DeadlineExceeded, c.lastErr) // the previous attempt says more
	case !again || c.Pool.Options.RetryFor < 0:
		return e
	}
	now := time.Now()
	if c.n == 0 {
		c.until = now.Add(c.retryLimit(ctx, c.Pool.Options.RetryFor, c.Pool.explicit.retryFor != 0))
	}
	pause, until := c.Pool.Options.Pause(c.n), c.until
	c.lastErr, c.next, c.n = e, c.Pool.hinted(e), c.n+1
	switch {
	case limited: // another server would multiply the limit
		c.next, pause = from, pause+e.RetryAfter
	case c.next == nil && retry.ShouldFailOver(e):
		c.Pool.failOver(from)
	case c.next != nil && c.next != from && c.n <= 3: // later hints may come from nodes that point to each other
		pause = 0
	}
	if since := c.unreachable.since; !since.IsZero() && rpcerr.IsNotSent(e) {
		if by := since.Add(c.connectFor(ctx)); by.Before(until) {
			until = by
		}
		if now.Add(pause).After(since.Add(quietFor)) {
			c.notifyTrying(c.Pool.Candidates(c.server()))
		}
	}
	if now.Add(pause).After(until) {
		return e
	}
	return retry.Sleep(ctx, pause, e)
}

// retryLimits holds the values that the application passed for Options.RetryFor and
// Options.ConnectFor, without defaults. Zero means that the option was not set.
type retryLimits struct{ retryFor, connectFor time.Duration }

// connectFor returns how long the call tries to connect to a node.
func (c *Call) connectFor(ctx context.Context) time.Duration {
	return c.retryLimit(ctx, c.Pool.Options.ConnectFor, c.Pool.explicit.connectFor > 0 || c.Pool.explicit.retryFor != 0)
}

func (c *Call) retryLimit(ctx context.Context, limit time.Duration, chosen bool) time.Duration {
	const unlimited = 100 * 365 * 24 * time.Hour
	if chosen || c.Patience < Transactional {
		return limit
	}
	if _, bounded := ctx.Deadline(); bounded || c.Pool.Options.Timeout < 0 {
		return unlimited
	}
	return c.Pool.Options.Timeout // a scan has no default timeout, so its retries would never end
}

// minRetryTime is how much time must remain for a retry after a server's timeout. A last-moment
// retry would still be in flight at the deadline, and would turn a definite failure into an unknown
// outcome.
const minRetryTime = time.Second

// outlastsServer reports whether a server has given up on a transaction's call while the caller
// still has time. A retry is safe, because the server has written nothing.
func (c *Call) outlastsServer(ctx context.Context, e *rpcerr.Error) bool {
	deadline, bounded := ctx.Deadline()
	return c.Patience == Transactional && e.Reason == rpcerr.ReasonDeadline && rpcerr.IsRejected(e) &&
		ctx.Err() == nil && (!bounded || time.Until(deadline) > minRetryTime)
}

// Pause waits before the n-th retry, counted from 0. Its result is that of [retry.Sleep].
func (p *Pool) Pause(ctx context.Context, n int, last *rpcerr.Error) *rpcerr.Error {
	return retry.Sleep(ctx, p.Options.Pause(n), last)
}
