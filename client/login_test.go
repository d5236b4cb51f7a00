package client

import (
	"context"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

// doorkeeper is a server that accepts only the token of the latest login.
type doorkeeper struct {
	almanacv1.UnimplementedAccessServer
	mu     sync.Mutex
	logins int
	valid  string
}

func (d *doorkeeper) Login(_ context.Context, r *almanacv1.LoginRequest) (*almanacv1.LoginResponse, error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.logins++; r.GetPassword() != "right" {
		return nil, status.Error(codes.Unauthenticated, "no")
	}
	d.valid = r.GetUser() + string(rune('0'+d.logins))
	return &almanacv1.LoginResponse{Token: d.valid, LastsMs: time.Hour.Milliseconds()}, nil
}

func (d *doorkeeper) WhoAmI(ctx context.Context, _ *almanacv1.WhoAmIRequest) (*almanacv1.WhoAmIResponse, error) {
	d.mu.Lock()
	defer d.mu.Unlock()
	if shown := metadata.ValueFromIncomingContext(ctx, "authorization"); len(shown) != 1 ||
		shown[0] != "Bearer "+d.valid {
		return nil, status.Error(codes.Unauthenticated, "who?")
	}
	return &almanacv1.WhoAmIResponse{User: d.valid}, nil
}

// A client logs in once for all its calls, and again when a node rejects the login token. It does
// not keep retrying a wrong password.
func TestLogins(t *testing.T) {
	d := &doorkeeper{}
	c := openService(t, func(s *grpc.Server) { almanacv1.RegisterAccessServer(s, d) })
	p := c.opts.auth
	p.user, p.password = "ann", "right"
	for range 3 {
		if w, err := c.Access.WhoAmI(t.Context()); err != nil || w.GetUser() != "ann1" {
			t.Fatal(w, err)
		}
	}
	d.mu.Lock()
	d.valid = "" // the login was ended
	d.mu.Unlock()
	if _, err := c.Access.WhoAmI(t.Context()); ReasonOf(err) != ReasonUnauthenticated {
		t.Errorf("an ended login: %v", err)
	}
	if w, err := c.Access.WhoAmI(t.Context()); err != nil || w.GetUser() != "ann2" {
		t.Errorf("the next login: %v, %v", w, err)
	}
	p.login, p.password = "", "wrong"
	for range 3 {
		if _, err := c.Access.WhoAmI(t.Context()); ReasonOf(err) != ReasonUnauthenticated {
			t.Errorf("a wrong password: %v", err)
		}
	}
	if d.logins < 3 || d.logins > 5 { // on a slow machine, each call may try
		t.Errorf("%d logins", d.logins)
	}
}

func TestIdleClientDoesNotRepeatWrongPassword(t *testing.T) {
	d := &doorkeeper{}
	c := openService(t, func(s *grpc.Server) { almanacv1.RegisterAccessServer(s, d) })
	c.following.Do(func() {}) // the test follows the routes itself
	p := c.opts.auth
	p.user, p.password = "ann", "wrong"
	if _, err := c.Access.WhoAmI(t.Context()); ReasonOf(err) != ReasonUnauthenticated {
		t.Fatal(err)
	}
	p.rejectedAt = p.rejectedAt.Add(-time.Hour)
	ctx, cancel := context.WithTimeout(t.Context(), 100*time.Millisecond)
	defer cancel()
	c.follow(ctx)
	d.mu.Lock()
	defer d.mu.Unlock()
	if d.logins != 1 {
		t.Errorf("%d logins, want only that of the call", d.logins)
	}
}

func TestHungLoginBlocksOnlyItsOwnCall(t *testing.T) {
	var logins atomic.Int64
	firstLoginHangs := grpc.UnknownServiceHandler(func(_ any, stream grpc.ServerStream) error {
		if method, _ := grpc.MethodFromServerStream(stream); method != almanacv1.Access_Login_FullMethodName {
			return status.Error(codes.Unimplemented, method)
		}
		if logins.Add(1) == 1 {
			<-stream.Context().Done()
		}
		return stream.SendMsg(&almanacv1.LoginResponse{Token: "token", LastsMs: time.Hour.Milliseconds()})
	})
	f := &slowEvents{level6: true, options: []grpc.ServerOption{firstLoginHangs}}
	f.run(t, func(t *testing.T, s *Subscription, e *Event) {
		s.c.opts.auth.user = "ann"
		time.AfterFunc(time.Millisecond, func() { _ = s.Extend(time.Hour, e) })
		_, err := s.c.KV.Get(within(t, time.Second), []byte("k"))
		if ReasonOf(err) != ReasonDeadline || f.updated.Load() == 0 {
			t.Errorf("Get has returned %v, after %d extensions", err, f.updated.Load())
		}
	})
}
