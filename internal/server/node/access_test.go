package node

import (
	"context"
	"net/http"
	"testing"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/test/poll"
)

// showing returns a client that shows a token; none if that is empty.
func showing(t *testing.T, n *Node, token string) *client.Client {
	t.Helper()
	c, err := client.Open(t.Context(), client.Options{Endpoints: []string{n.Address()}, Token: token})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = c.Close() })
	return c
}

// tokenFor makes a token of a user.
func tokenFor(ctx context.Context, t *testing.T, c *client.Client, name, user string) string {
	t.Helper()
	r, err := c.Access.CreateToken(ctx, &almanacv1.CreateTokenRequest{Token: &almanacv1.Token{Name: name, User: user}})
	if err != nil {
		t.Fatal(err)
	}
	return r.GetSecret()
}

func wantReason(t *testing.T, what string, err error, want client.Reason) {
	t.Helper()
	if got := client.ReasonOf(err); got != want {
		t.Errorf("%s: %q, want %q: %v", what, got, want, err)
	}
}

const (
	unproved = client.Reason("unauthenticated")
	denied   = client.Reason("permission_denied")
)

func TestPermissionsApplyToEveryAPI(t *testing.T) {
	t.Parallel()
	o := testOptions(t.TempDir())
	o.HTTPAPI = true
	n := start(t, o)
	ctx := poll.Context(t, time.Minute)
	anybody := connect(t, n)
	put(t, anybody, "a/1", "one")
	put(t, anybody, "b/1", "two")
	_, err := anybody.Access.Set(ctx, true)
	wantReason(t, "nobody can switch access on who could not switch it off", err, denied)
	if _, err := anybody.Access.CreateUser(ctx, &almanacv1.CreateUserRequest{
		User: &almanacv1.User{Name: "ann", Grants: []string{"read:default/a/*"}},
	}); err != nil {
		t.Fatal(err)
	}
	rootToken, annToken := tokenFor(ctx, t, anybody, "first", "root"), tokenFor(ctx, t, anybody, "second", "ann")
	root, ann := showing(t, n, rootToken), showing(t, n, annToken)
	wantValue(t, ann, "b/1", "two")
	if r, err := root.Access.Set(ctx, true); err != nil || r.GetPending() != "" {
		t.Fatal(r, err)
	}
	wantValue(t, root, "b/1", "two")
	wantValue(t, ann, "a/1", "one")
	_, err = ann.KV.Get(ctx, []byte("b/1"))
	wantReason(t, "ann reads b/1", err, denied)
	_, err = ann.KV.Put(ctx, []byte("a/1"), nil)
	wantReason(t, "ann writes a/1", err, denied)
	_, err = ann.Access.ListUsers(ctx)
	wantReason(t, "ann lists users", err, denied)
	_, err = anybody.KV.Get(ctx, []byte("a/1"))
	wantReason(t, "anybody reads a/1", err, unproved)
	for _, x := range []struct {
		token, path string
		want        int
	}{
		{annToken, "/v1/kv/default/a/1", http.StatusOK}, {annToken, "/v1/kv/default/b/1", http.StatusForbidden},
		{annToken, "/v1/kv/default/?prefix=a/", http.StatusOK}, {annToken, "/v1/kv/default/", http.StatusForbidden},
		{"", "/v1/kv/default/a/1", http.StatusUnauthorized}, {"wrong", "/v1/kv/default/a/1", http.StatusUnauthorized},
		{"", "/metrics", http.StatusUnauthorized}, {annToken, "/metrics", http.StatusForbidden},
		{rootToken, "/metrics", http.StatusOK},
		{annToken, "/debug/pprof/", http.StatusForbidden}, {"", "/healthz", http.StatusOK},
	} {
		r, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+n.HTTPAddress()+x.path, nil)
		if err != nil {
			t.Fatal(err)
		}
		r.Close = true
		if x.token != "" {
			r.Header.Set("Authorization", "Bearer "+x.token)
		}
		resp, err := http.DefaultClient.Do(r)
		if err != nil {
			t.Fatal(err)
		}
		_ = resp.Body.Close()
		if resp.StatusCode != x.want {
			t.Errorf("%s with token %q: %d, want %d", x.path, x.token, resp.StatusCode, x.want)
		}
	}
	if _, err := root.Access.AlterUser(ctx, &almanacv1.AlterUserRequest{Name: "ann", Revoke: true}); err != nil {
		t.Fatal(err)
	}
	_, err = ann.KV.Get(ctx, []byte("a/1"))
	wantReason(t, "ann reads with a revoked token", err, unproved)

	stop(n)
	o.Listen = n.Address()
	again := start(t, o)
	_, err = showing(t, again, "").KV.Get(ctx, []byte("a/1"))
	wantReason(t, "anybody reads after a restart", err, unproved)
	wantValue(t, showing(t, again, rootToken), "a/1", "one")
}
