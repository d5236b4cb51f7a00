package transport

import (
	"context"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/retry"
	"github.com/almanacdb/almanac/client/internal/rpcerr"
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

func (d *doorkeeper) open(t *testing.T) *Pool {
	s, l := grpc.NewServer(), listen(t)
	almanacv1.RegisterAccessServer(s, d)
	go func() { _ = s.Serve(l) }()
	t.Cleanup(s.Stop)
	return openWith(t, Options{Endpoints: []string{l.Addr().String()}})
}

func whoAmI(t *testing.T, c *Pool) (*almanacv1.WhoAmIResponse, error) {
	request, response := new(almanacv1.WhoAmIRequest), new(almanacv1.WhoAmIResponse)
	return response, c.Unary(t.Context(), retry.Idempotent, almanacv1.Access_WhoAmI_FullMethodName, request, response)
}

// A client logs in once for all its calls, and again when a node rejects the login token. It does
// not keep retrying a wrong password.
func TestLogins(t *testing.T) {
	d := &doorkeeper{}
	c := d.open(t)
	p := c.Options.auth
	p.user, p.password = "ann", "right"
	for range 3 {
		if w, err := whoAmI(t, c); err != nil || w.GetUser() != "ann1" {
			t.Fatal(w, err)
		}
	}
	d.mu.Lock()
	d.valid = "" // the login was ended
	d.mu.Unlock()
	if _, err := whoAmI(t, c); rpcerr.ReasonOf(err) != rpcerr.ReasonUnauthenticated {
		t.Errorf("an ended login: %v", err)
	}
	if w, err := whoAmI(t, c); err != nil || w.GetUser() != "ann2" {
		t.Errorf("the next login: %v, %v", w, err)
	}
	p.login, p.password = "", "wrong"
	for range 3 {
		if _, err := whoAmI(t, c); rpcerr.ReasonOf(err) != rpcerr.ReasonUnauthenticated {
			t.Errorf("a wrong password: %v", err)
		}
	}
	if d.logins < 3 || d.logins > 5 { // on a slow machine, each call may try
		t.Errorf("%d logins", d.logins)
	}
}

func TestIdleClientDoesNotRepeatWrongPassword(t *testing.T) {
	d := &doorkeeper{}
	c := d.open(t)
	c.following.Do(func() {}) // the test follows the routes itself
	p := c.Options.auth
	p.user, p.password = "ann", "wrong"
	if _, err := whoAmI(t, c); rpcerr.ReasonOf(err) != rpcerr.ReasonUnauthenticated {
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
