package transport

import (
	"context"
	"slices"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/peer"
	"google.golang.org/protobuf/proto"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/retry"
	"github.com/almanacdb/almanac/client/internal/rpcerr"
	"github.com/almanacdb/almanac/client/internal/wire"
)

// Unary makes a unary call. The retry class k determines after which errors the call is retried.
func (p *Pool) Unary(ctx context.Context, k retry.Class, method string, request, response proto.Message) error {
	c := Call{Pool: p, Class: k}
	return c.Unary(ctx, method, request, response)
}

// Write sends a write as a unary call, and retries it if necessary. The argument
// `id` must point to the request's own ID field, which must be empty. The first attempt assigns the
// ID, which makes the retries idempotent.
func (p *Pool) Write(
	ctx context.Context, id *almanacv1.RequestId, method string, request, response proto.Message,
) error {
	c := Call{Pool: p, Class: retry.Deduplicated, ID: id}
	return c.Unary(ctx, method, request, response)
}

// Unary runs the retry loop of a unary call.
func (c *Call) Unary(ctx context.Context, method string, request, response proto.Message) error {
	if e := rpcerr.CheckText(request); e != nil {
		return e
	}
	ctx, cancel := c.Pool.WithTimeout(ctx)
	defer cancel()
	// The other calls administer the cluster, which must work under overload too, or wait on
	// purpose.
	c.Urgent = c.ID == nil && !slices.Contains(dataReads, method)
	deadline, _ := ctx.Deadline()
	place, e := c.enter(ctx, deadline, request, proto.Size(request))
	if e != nil {
		return e
	}
	e = c.unary(ctx, method, request, response)
	place.Leave(e)
	if e != nil {
		return e
	}
	return nil
}

// dataReads lists the unary reads that applications make in large numbers.
var dataReads = []string{
	almanacv1.KV_History_FullMethodName,
	almanacv1.Events_Get_FullMethodName,
	almanacv1.Records_Describe_FullMethodName,
	almanacv1.DeadLetters_Get_FullMethodName,
	almanacv1.Schedules_Get_FullMethodName,
}

func (c *Call) unary(ctx context.Context, method string, request, response proto.Message) *rpcerr.Error {
	c.began = time.Now()
	for {
		s, e := c.Connect(ctx)
		switch {
		case e != nil:
		case c.ID != nil:
			e = c.unaryWriteAttempt(ctx, s, method, request, response)
		case c.Class == retry.Idempotent:
			e = c.unaryReadAttempt(ctx, s, method, request, response)
		default:
			e = s.Unary(ctx, method, request, response)
		}
		if e == nil {
			return nil
		}
		if e = c.HandleFailure(ctx, s, e); e != nil {
			return e
		}
	}
}

// unaryWriteAttempt makes a single attempt of a unary write. On the first attempt, it assigns the
// request ID.
func (c *Call) unaryWriteAttempt(
	ctx context.Context, s *Server, method string, request, response proto.Message,
) *rpcerr.Error {
	m, err := s.openStream(ctx)
	if err != nil {
		return err
	}
	deadline, _ := ctx.Deadline()
	if err := c.Pool.requests.assign(ctx, deadline, s, m, minLevelOf(method), c.ID); err != nil {
		return err
	}
	return c.watchUnary(ctx, s, writeCheckInterval, func() bool { return c.checkWrite(s) }, method, request, response)
}

// unaryReadAttempt makes one attempt of a unary read. If another server is available, the first
// three attempts end after a silence of 250 ms, 1 s and 4 s, so that a frozen server does not block
// the read.
func (c *Call) unaryReadAttempt(
	ctx context.Context, s *Server, method string, request, response proto.Message,
) *rpcerr.Error {
	if c.n > 2 || c.last() || len(c.Pool.Candidates(s)) == 1 {
		return s.Unary(ctx, method, request, response)
	}
	limit := retry.Backoff(readCheckInterval, 16*readCheckInterval, 2*c.n)
	check := func() bool { return c.checkSilence(readCheckInterval) && c.silence.length >= limit }
	return c.watchUnary(ctx, s, readCheckInterval, check, method, request, response)
}

// watchUnary makes one attempt of a unary call. It calls `check` at the given interval, and
// abandons the attempt once that returns true.
func (c *Call) watchUnary(
	ctx context.Context, s *Server, interval time.Duration, check func() bool,
	method string, request, response proto.Message,
) *rpcerr.Error {
	attempt, cancel := context.WithCancel(ctx)
	defer cancel()
	c.silence = s.watchSilence()
	done := make(chan *rpcerr.Error, 1)
	go func() { done <- s.Unary(attempt, method, request, response) }()
	for {
		select {
		case e := <-done:
			return e
		case <-time.After(interval):
		}
		if !check() {
			continue
		}
		cancel()
		if e := <-done; e == nil || e.Reason != rpcerr.ReasonCancelled {
			return e
		}
		return s.errNoResponse()
	}
}

// Unary makes one attempt of a unary call. If it fails, the error records whether the request may
// have reached the server.
func (s *Server) Unary(ctx context.Context, method string, request, response any) *rpcerr.Error {
	deadline, _ := ctx.Deadline()
	if e := rpcerr.Expired(ctx, wire.Remaining(deadline)); e != nil {
		return e
	}
	var to peer.Peer // gRPC sets it once it has chosen a connection for the call
	err := s.Conn.Invoke(ctx, method, request, response, grpc.Peer(&to))
	if err == nil {
		return nil
	}
	if to.Addr == nil {
		return rpcerr.MarkNotSent(rpcerr.FromStatus(err))
	}
	return rpcerr.FromStatus(err)
}

// CallCurrentNode makes a call that applies to the node at the current endpoint. It never fails
// over, because sending Init to two nodes could form two clusters.
func (p *Pool) CallCurrentNode(ctx context.Context, method string, request, response proto.Message) error {
	ctx, cancel := p.WithTimeout(ctx)
	defer cancel()
	c := Call{Pool: p}
	s, e := c.dial(ctx, []*Server{p.current()})
	if e == nil {
		e = s.Unary(ctx, method, request, response)
	}
	if e == nil {
		return nil
	}
	if e = rpcerr.AsWrite(e); rpcerr.IsUnknown(e) {
		return rpcerr.UnknownOutcome(e, e)
	}
	return e
}

// CallNewerNode makes a call that must work during an upgrade. If a node rejects it with the reason
// that an earlier release would give, the client tries its other nodes.
func (p *Pool) CallNewerNode(
	ctx context.Context, class retry.Class, method string, request, response proto.Message, tooOld rpcerr.Reason,
) (err error) {
	for _, s := range p.Candidates(p.current()) {
		p.used.Store(s)
		if err = p.Unary(ctx, class, method, request, response); rpcerr.ReasonOf(err) != tooOld {
			break
		}
	}
	return err
}
