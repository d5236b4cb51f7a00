package transport

import (
	"context"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/rpcerr"
)

// authenticator attaches a bearer token to each call. It uses Options.Token, or else logs in with
// the user's password to obtain a login token. It renews a login token before the token expires.
type authenticator struct {
	token          string
	user, password string

	mu         sync.Mutex
	login      string
	loggedInAt time.Time // when the client logged in
	renewAt    time.Time // when to log in again: at 80% of the token's lifetime
	// loginErr is the error with which a node rejected the password. Concurrent calls share it
	// instead of logging in again, because nodes throttle password guessing.
	loginErr   error
	rejectedAt time.Time
	// logins holds a context for the latest login that is in progress on each connection. It ends
	// when other calls should stop waiting for that login.
	logins map[*grpc.ClientConn]context.Context
}

// loginPatience is how long calls wait for another call's login. Their connection may have been
// replaced meanwhile, because its node is frozen.
const loginPatience = 2 * time.Second

// attachToken adds the bearer token to the context of a call. It logs in through conn if necessary.
func (a *authenticator) attachToken(
	ctx context.Context, method string, conn *grpc.ClientConn,
) (context.Context, error) {
	// A login has no token, and would otherwise wait for itself.
	if method == almanacv1.Access_Login_FullMethodName {
		return ctx, nil
	}
	token := a.token
	if a.user != "" {
		var err error
		if token, err = a.loginToken(ctx, conn); err != nil {
			return ctx, err
		}
	}
	if token == "" {
		return ctx, nil
	}
	return metadata.AppendToOutgoingContext(ctx, "authorization", "Bearer "+token), nil
}

// loginToken returns the current login token. It logs in if there is no token, or if the token is
// due for renewal. The calls of one connection share a login, but never wait for that of another.
func (a *authenticator) loginToken(ctx context.Context, conn *grpc.ClientConn) (string, error) {
	a.mu.Lock()
	defer a.mu.Unlock()
	for ctx.Err() == nil {
		if a.login != "" && time.Now().Before(a.renewAt) {
			return a.login, nil
		}
		if a.loginErr != nil && time.Since(a.rejectedAt) < time.Second {
			return "", a.loginErr
		}
		pending := a.logins[conn]
		if pending == nil || pending.Err() != nil {
			return a.logIn(ctx, conn)
		}
		a.mu.Unlock()
		select {
		case <-pending.Done():
		case <-ctx.Done():
		}
		a.mu.Lock()
	}
	return "", status.FromContextError(ctx.Err()).Err()
}

// logIn obtains a new token. The caller must hold a.mu, which logIn releases during the call.
func (a *authenticator) logIn(ctx context.Context, conn *grpc.ClientConn) (string, error) {
	pending, finish := context.WithTimeout(ctx, loginPatience)
	defer finish()
	if a.logins == nil {
		a.logins = map[*grpc.ClientConn]context.Context{}
	}
	a.logins[conn] = pending
	began := time.Now()
	a.mu.Unlock()
	r, err := almanacv1.NewAccessClient(conn).Login(ctx, &almanacv1.LoginRequest{User: a.user, Password: a.password})
	a.mu.Lock()
	if a.logins[conn] == pending {
		delete(a.logins, conn)
	}
	if code := status.Code(err); code == codes.Unauthenticated || code == codes.ResourceExhausted && a.loginErr != nil {
		if code == codes.Unauthenticated {
			a.loginErr = err
		}
		a.rejectedAt = began
		return "", a.loginErr
	}
	if err != nil {
		return "", err
	}
	a.loginErr = nil
	a.login, a.loggedInAt, a.renewAt = r.GetToken(), began,
		began.Add(time.Duration(r.GetLastsMs())*time.Millisecond*4/5)
	return a.login, nil
}

// onRenewal arranges for f to be called when the current login token is due for renewal. f receives
// the token's remaining lifetime.
func (a *authenticator) onRenewal(f func(left time.Duration)) {
	a.mu.Lock()
	defer a.mu.Unlock()
	if a.login != "" {
		lasts := a.renewAt.Sub(a.loggedInAt)
		time.AfterFunc(time.Until(a.renewAt), func() { f(lasts / 4) })
	}
}

// ShouldRelogin reports whether the client should log in again and reopen a stream that failed with
// e. A new login helps if the login token has expired or was revoked. It does not help if the
// client has just logged in and the stream keeps failing. `failures` is the number of consecutive
// failures of the stream.
func (p *Pool) ShouldRelogin(e *rpcerr.Error, failures int) bool {
	a := p.Options.auth
	if e.Reason != rpcerr.ReasonUnauthenticated || a.user == "" {
		return false
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.loginErr == nil && (failures < 3 || time.Since(a.loggedInAt) > time.Minute)
}

// passwordRejected reports whether the last login failed because of a wrong password.
func (a *authenticator) passwordRejected() bool {
	a.mu.Lock()
	defer a.mu.Unlock()
	return a.loginErr != nil
}

// observe inspects the error of a call and returns it unchanged. If the node rejected the login
// token, observe discards the token, so that the next call logs in again.
func (a *authenticator) observe(method string, err error) error {
	if a.user != "" && method != almanacv1.Access_Login_FullMethodName && status.Code(err) == codes.Unauthenticated {
		a.forget()
	}
	return err
}

func (a *authenticator) forget() {
	a.mu.Lock()
	defer a.mu.Unlock()
	a.login = ""
}

// watch wraps a stream, so that the error that ends the stream is passed to a.observe.
func (a *authenticator) watch(method string, s grpc.ClientStream) grpc.ClientStream {
	if a.user == "" {
		return s
	}
	return &loginStream{s, a, method}
}

// loginStream is a stream that is authenticated with a login token.
type loginStream struct {
	grpc.ClientStream
	auth   *authenticator
	method string
}

// RecvMsg implements grpc.ClientStream.
func (s *loginStream) RecvMsg(m any) error {
	return s.auth.observe(s.method, s.ClientStream.RecvMsg(m))
}
