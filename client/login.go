package client

import (
	"context"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

// prover gives calls the proof of who makes them: Options.Token, or that of a login, which it
// renews in time.
type prover struct {
	token          string
	user, password string

	mu     sync.Mutex
	login  string
	began  time.Time // when the client logged in
	renews time.Time // when it does so again: after four fifths of the time that the login counts
	// refusal is why the password was refused. Calls at the same time share it, because the node
	// makes those that guess wait.
	refusal error
	refused time.Time
}

// proving adds the proof to a call through conn.
func (p *prover) proving(ctx context.Context, method string, conn *grpc.ClientConn) (context.Context, error) {
	// earlier releases reject a login that carries an expired token
	if method == almanacv1.Access_Login_FullMethodName {
		return ctx, nil
	}
	token := p.token
	if p.user != "" {
		var err error
		if token, err = p.loggedIn(ctx, conn); err != nil {
			return ctx, err
		}
	}
	if token == "" {
		return ctx, nil
	}
	return metadata.AppendToOutgoingContext(ctx, "authorization", "Bearer "+token), nil
}

// loggedIn returns the proof of a login, and logs in if there is none that still counts for a
// while.
func (p *prover) loggedIn(ctx context.Context, conn *grpc.ClientConn) (string, error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.login != "" && time.Now().Before(p.renews) {
		return p.login, nil
	}
	if p.refusal != nil && time.Since(p.refused) < time.Second {
		return "", p.refusal
	}
	began := time.Now()
	r, err := almanacv1.NewAccessClient(conn).Login(ctx, &almanacv1.LoginRequest{User: p.user, Password: p.password})
	if code := status.Code(err); code == codes.Unauthenticated || code == codes.ResourceExhausted && p.refusal != nil {
		if code == codes.Unauthenticated {
			p.refusal = err
		}
		p.refused = began
		return "", p.refusal
	}
	if err != nil {
		return "", err
	}
	p.refusal = nil
	p.login, p.began, p.renews = r.GetToken(), began, began.Add(time.Duration(r.GetLastsMs())*time.Millisecond*4/5)
	return p.login, nil
}

// beforeEnd calls f when the present login is to be renewed, with the time that it still counts
// then.
func (p *prover) beforeEnd(f func(left time.Duration)) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.login != "" {
		lasts := p.renews.Sub(p.began)
		time.AfterFunc(time.Until(p.renews), func() { f(lasts / 4) })
	}
}

// ended reports whether a stream failed because its login has expired or was revoked, so that a new
// login may be accepted. failures counts the streams that failed just before. If their new logins
// were rejected too, another one will not help.
func (p *prover) ended(e *Error, failures int) bool {
	if e.Reason != ReasonUnauthenticated || p.user == "" {
		return false
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.refusal == nil && (failures < 3 || time.Since(p.began) > time.Minute)
}

// rejected reports whether the last login failed because of the password.
func (p *prover) rejected() bool {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.refusal != nil
}

// heard forgets a login that a node no longer accepts, so that the next call logs in again.
func (p *prover) heard(method string, err error) error {
	if p.user != "" && method != almanacv1.Access_Login_FullMethodName && status.Code(err) == codes.Unauthenticated {
		p.forget()
	}
	return err
}

func (p *prover) forget() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.login = ""
}

// watch applies heard to the error that ends a stream.
func (p *prover) watch(method string, s grpc.ClientStream) grpc.ClientStream {
	if p.user == "" {
		return s
	}
	return &loginStream{s, p, method}
}

// loginStream is a stream that was opened with a login.
type loginStream struct {
	grpc.ClientStream
	prover *prover
	method string
}

// RecvMsg implements grpc.ClientStream.
func (s *loginStream) RecvMsg(m any) error {
	return s.prover.heard(s.method, s.ClientStream.RecvMsg(m))
}

// loginRejected replaces the shared stream after the node has rejected the login that it was opened
// with. The calls in flight on it get a minute to finish.
func (s *server) loginRejected(m *mux) {
	if s.prover.user != "" && s.mux.CompareAndSwap(m, nil) {
		s.prover.forget()
		time.AfterFunc(time.Minute, func() { m.fail(errClosed("the stream of an earlier login")) })
	}
}
