package node

import (
	"context"
	"io"
	"net/http"
	"net/http/cookiejar"
	"strings"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/test/poll"
)

// A password works with the Go client, a browser and etcd clients, and guessed passwords are
// rejected.
func TestPasswords(t *testing.T) {
	t.Parallel()
	o := testOptions(t.TempDir())
	o.HTTPAPI = true
	n := start(t, o)
	ctx := poll.Context(t, time.Minute)
	anybody := connect(t, n)
	put(t, anybody, "a", "one")
	for _, u := range []*almanacv1.CreateUserRequest{
		{User: &almanacv1.User{Name: "root"}, Password: "secret"},
		{User: &almanacv1.User{Name: "ann", Grants: []string{"read:default/*"}}, Password: "pens"},
	} {
		if _, err := anybody.Access.CreateUser(ctx, u); err != nil {
			t.Fatal(err)
		}
	}
	as := func(user, password string) *client.Client {
		c, err := client.Open(t.Context(),
			client.Options{Endpoints: []string{n.Address()}, User: user, Password: password})
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { _ = c.Close() })
		return c
	}
	root, ann := as("root", "secret"), as("ann", "pens")
	if r, err := root.Access.Set(ctx, true); err != nil || r.GetPending() != "" {
		t.Fatal(r, err)
	}
	wantValue(t, ann, "a", "one")
	_, err := ann.KV.Put(ctx, []byte("a"), nil)
	wantReason(t, "ann writes", err, denied)
	_, err = as("ann", "pencils").KV.Get(ctx, []byte("a"))
	wantReason(t, "a wrong password", err, unproved)
	_, err = as("bob", "pens").KV.Get(ctx, []byte("a"))
	wantReason(t, "an unknown user", err, unproved)

	e, err := clientv3.New(clientv3.Config{
		Endpoints: []string{n.Address()}, Username: "root", Password: "secret", Context: ctx, Logger: zap.NewNop(),
	})
	if err != nil {
		t.Fatal(err)
	}
	defer e.Close()
	if r, err := e.Get(ctx, "a"); err != nil || len(r.Kvs) != 1 {
		t.Errorf("etcd's client: %v, %v", r, err)
	}

	jar, _ := cookiejar.New(nil)
	browser := &http.Client{Jar: jar}
	defer browser.CloseIdleConnections()
	for _, x := range []struct {
		method, path, body string
		want               int
	}{
		{"GET", "/v1/kv/default/a", "", http.StatusUnauthorized},
		{"POST", "/v1/login", `{"user":"root","password":"secret"}`, http.StatusNoContent},
		{"GET", "/v1/kv/default/a", "", http.StatusOK},
		{"DELETE", "/v1/login", "", http.StatusNoContent},
		{"GET", "/v1/kv/default/a", "", http.StatusUnauthorized},
		{"POST", "/v1/login", `{"user":"root"`, http.StatusBadRequest},
	} {
		if got := visit(ctx, t, browser, x.method, "http://"+n.HTTPAddress()+x.path, x.body); got != x.want {
			t.Errorf("%s %s: %d, want %d", x.method, x.path, got, x.want)
		}
	}

	end := writes(t, root) // others notice nothing
	if _, err := root.Access.AlterUser(ctx,
		&almanacv1.AlterUserRequest{Name: "ann", Password: new("erasers")}); err != nil {
		t.Fatal(err)
	}
	renewed := as("ann", "erasers")
	poll.Until(t, time.Minute, "the pause after the wrong passwords is over", func(ctx context.Context) error {
		_, err := renewed.KV.Get(ctx, []byte("a"))
		return err
	})
	end()
	_, err = ann.KV.Get(ctx, []byte("a"))
	wantReason(t, "a login with the old password", err, unproved)
}

func visit(ctx context.Context, t *testing.T, c *http.Client, method, url, body string) int {
	t.Helper()
	r, err := http.NewRequestWithContext(ctx, method, url, strings.NewReader(body))
	if err != nil {
		t.Fatal(err)
	}
	resp, err := c.Do(r)
	if err != nil {
		t.Fatal(err)
	}
	defer resp.Body.Close()
	_, _ = io.Copy(io.Discard, resp.Body)
	return resp.StatusCode
}
