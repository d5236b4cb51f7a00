package transport

import (
	"context"
	"time"

	"google.golang.org/protobuf/proto"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/mux"
	"github.com/almanacdb/almanac/client/internal/rpcerr"
	"github.com/almanacdb/almanac/client/internal/wire"
)

// RoundTrip makes a call on the shared stream, with retries.
func (c *Call) RoundTrip(ctx context.Context, call *almanacv1.StreamCall) (*almanacv1.StreamReply, error) {
	deadline, bounded := ctx.Deadline()
	if !bounded && c.Pool.Options.Timeout > 0 {
		deadline = time.Now().Add(c.Pool.Options.Timeout)
	}
	place, e := c.enter(ctx, deadline, call, requestBytes(call))
	if e != nil {
		return nil, e
	}
	reply, e := c.roundTrip(ctx, deadline, call)
	place.Leave(e)
	if e != nil {
		return nil, e
	}
	return reply, nil
}

// requestBytes estimates the size of a call. It avoids proto.Size for the most frequent ones.
func requestBytes(call *almanacv1.StreamCall) int {
	switch r := call.GetRequest().(type) {
	case *almanacv1.StreamCall_Get:
		return len(r.Get.GetKey())
	case *almanacv1.StreamCall_Put:
		return len(r.Put.GetKey()) + len(r.Put.GetValue())
	}
	return proto.Size(call)
}

func (c *Call) roundTrip(
	ctx context.Context, deadline time.Time, call *almanacv1.StreamCall,
) (*almanacv1.StreamReply, *rpcerr.Error) {
	p := c.Pool
	_, bounded := ctx.Deadline()
	for {
		s := c.server()
		var reply *almanacv1.StreamReply
		var e *rpcerr.Error
		m := s.live()
		if m != nil {
			reply, e = c.streamAttempt(ctx, s, m, deadline, call)
			if e == nil {
				return reply, nil
			}
		}
		// Connecting and retrying need a context that carries the deadline. The context is created
		// only here, so that calls which succeed immediately do not pay for it.
		if !bounded && !deadline.IsZero() {
			var cancel context.CancelFunc
			ctx, cancel = context.WithDeadline(ctx, deadline)
			defer cancel() // runs at most once despite the loop, because the next line sets `bounded`
			bounded = true
		}
		if m == nil {
			if s, e = c.reach(ctx, s); e == nil {
				m, e = s.openStream(ctx)
			}
			p.FollowSoon()
			if e == nil {
				reply, e = c.streamAttempt(ctx, s, m, deadline, call)
			}
			if e == nil {
				return reply, nil
			}
		}
		c.began = deadline.Add(-time.Duration(call.TimeoutMs) * time.Millisecond)
		if e = c.HandleFailure(ctx, s, e); e != nil {
			return nil, e
		}
	}
}

// live returns the shared stream, or nil if none is open. It is on the path of every call, so it
// takes no lock.
func (s *Server) live() *mux.Mux {
	m := s.mux.Load()
	if m == nil {
		return nil
	}
	select {
	case <-m.Ended():
		return nil
	default:
		return m
	}
}

// openStream returns the shared stream, and opens it if necessary. The caller must already have
// connected to the server.
func (s *Server) openStream(ctx context.Context) (*mux.Mux, *rpcerr.Error) {
	if m := s.live(); m != nil {
		return m, nil
	}
	// The stream outlives the call, so its own checks and its login would not end with ctx.
	if e := s.membership.admit(ctx, s); e != nil {
		return nil, e
	}
	if _, err := s.auth.attachToken(ctx, almanacv1.KV_Stream_FullMethodName, s.Conn); err != nil {
		return nil, rpcerr.MarkNotSent(rpcerr.FromStatus(err))
	}
	s.opening.Lock()
	defer s.opening.Unlock()
	if m := s.live(); m != nil {
		return m, nil
	}
	m, err := mux.Open(mux.Env{
		Conn: s.Conn, Redials: &s.reconnector.count, Proxied: &s.Proxied, NextFrame: &s.load.frame,
		Responses: &s.responses, ObserveTime: s.requests.observeTime, LoginRejected: s.loginRejected,
	})
	if err == nil {
		s.mux.Store(m)
		s.auth.onRenewal(func(left time.Duration) {
			// retire this stream, so that later calls open a new one with the renewed credentials
			if s.mux.CompareAndSwap(m, nil) {
				time.AfterFunc(left/2, func() { m.Fail(rpcerr.Closed("the stream that used the previous login")) })
			}
		})
	}
	return m, err
}

// loginRejected is called when the node has rejected the login token of the shared stream m. New
// calls no longer use m: the next call logs in again and opens a new stream. Calls in flight on m
// get a minute to finish.
func (s *Server) loginRejected(m *mux.Mux) {
	if s.auth.user != "" && s.mux.CompareAndSwap(m, nil) {
		s.auth.forget()
		time.AfterFunc(time.Minute, func() { m.Fail(rpcerr.Closed("the stream that used the previous login")) })
	}
}

// begin sends a call on the shared stream m; see [mux.Mux.Begin].
func (s *Server) begin(
	ctx context.Context, m *mux.Mux, left time.Duration, call *almanacv1.StreamCall,
) (*mux.Flight, *rpcerr.Error) {
	if s.level.Load() >= MinLevel && needsOnlyMinLevel(call) {
		return m.Begin(ctx, left, call)
	}
	checking := ctx
	if left != 0 { // ctx may lack the call's deadline.
		var cancel context.CancelFunc
		checking, cancel = context.WithTimeout(ctx, left)
		defer cancel()
	}
	began := time.Now()
	if e := s.checkLevel(checking, MinLevel, call); e != nil {
		return nil, e
	}
	if left > 0 {
		left = max(left-time.Since(began), time.Millisecond)
	}
	return m.Begin(ctx, left, call)
}

// call makes one call to the server. It opens a connection first if there is none.
func (s *Server) call(
	ctx context.Context, deadline time.Time, call *almanacv1.StreamCall,
) (*almanacv1.StreamReply, *rpcerr.Error) {
	m := s.live()
	if m == nil {
		if e := s.connected(ctx); e != nil {
			return nil, e
		}
		var e *rpcerr.Error
		if m, e = s.openStream(ctx); e != nil {
			return nil, e
		}
	}
	left := wire.Remaining(deadline)
	f, e := s.begin(ctx, m, left, call)
	if e != nil {
		return nil, e
	}
	reply, e, _ := m.Wait(ctx, f, left, 0)
	return reply, e
}

// callUnary makes a call without the shared stream. It returns false for the kinds of call that do
// not carry large values there.
func (s *Server) callUnary(
	ctx context.Context, deadline time.Time, call *almanacv1.StreamCall,
) (*almanacv1.StreamReply, *rpcerr.Error, bool) {
	if !deadline.IsZero() {
		var cancel context.CancelFunc
		ctx, cancel = context.WithDeadline(ctx, deadline)
		defer cancel()
	}
	reply := new(almanacv1.StreamReply)
	switch r := call.GetRequest().(type) {
	case *almanacv1.StreamCall_Put:
		reply.Response = &almanacv1.StreamReply_Put{Put: new(almanacv1.PutResponse)}
		return reply, s.Unary(ctx, almanacv1.KV_Put_FullMethodName, r.Put, reply.GetPut()), true
	case *almanacv1.StreamCall_Txn:
		reply.Response = &almanacv1.StreamReply_Txn{Txn: new(almanacv1.TxnResponse)}
		return reply, s.Unary(ctx, almanacv1.KV_Txn_FullMethodName, r.Txn, reply.GetTxn()), true
	case *almanacv1.StreamCall_Commit:
		reply.Response = &almanacv1.StreamReply_Commit{Commit: new(almanacv1.CommitResponse)}
		return reply, s.Unary(ctx, almanacv1.Transactions_Commit_FullMethodName, r.Commit, reply.GetCommit()), true
	}
	return nil, nil, false
}
