package client

import (
	"context"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/mux"
	"github.com/almanacdb/almanac/client/internal/rpcerr"
	"github.com/almanacdb/almanac/client/internal/wire"
)

// live returns the shared stream, or nil if none is open. It is on the path of every call, so it
// takes no lock.
func (s *server) live() *mux.Mux {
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
func (s *server) openStream(ctx context.Context) (*mux.Mux, *Error) {
	if m := s.live(); m != nil {
		return m, nil
	}
	// The stream outlives the call, so its own login would not end with ctx.
	if _, err := s.auth.attachToken(ctx, almanacv1.KV_Stream_FullMethodName, s.conn); err != nil {
		return nil, rpcerr.MarkNotSent(rpcerr.FromStatus(err))
	}
	s.opening.Lock()
	defer s.opening.Unlock()
	if m := s.live(); m != nil {
		return m, nil
	}
	m, err := mux.Open(mux.Env{
		Conn: s.conn, Redials: &s.reconnector.count, Proxied: &s.proxied, NextFrame: &s.load.frame,
		ObserveTime: s.requests.observeTime, LoginRejected: s.loginRejected,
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
func (s *server) loginRejected(m *mux.Mux) {
	if s.auth.user != "" && s.mux.CompareAndSwap(m, nil) {
		s.auth.forget()
		time.AfterFunc(time.Minute, func() { m.Fail(rpcerr.Closed("the stream that used the previous login")) })
	}
}

// begin sends a call on the shared stream m; see [mux.Mux.Begin].
func (s *server) begin(
	ctx context.Context, m *mux.Mux, left time.Duration, call *almanacv1.StreamCall,
) (*mux.Flight, *Error) {
	if e := s.checkLevel(ctx, call); e != nil {
		return nil, e
	}
	return m.Begin(ctx, left, call)
}

// call makes one call to the server. It opens a connection first if there is none.
func (s *server) call(
	ctx context.Context, deadline time.Time, call *almanacv1.StreamCall,
) (*almanacv1.StreamReply, *Error) {
	m := s.live()
	if m == nil {
		if e := s.connected(ctx); e != nil {
			return nil, e
		}
		var e *Error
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
