package node

import (
	"bytes"
	"encoding/json"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/test/poll"
)

// The audit log records denied requests, logins and administrative changes from every API. It
// records no secrets, and no permitted reads or writes.
func TestAudit(t *testing.T) {
	t.Parallel()
	o := testOptions(t.TempDir())
	o.HTTPAPI, o.Audit = true, filepath.Join(t.TempDir(), "audit")
	n := start(t, o)
	ctx := poll.Context(t, time.Minute)
	anybody := connect(t, n)
	put(t, anybody, "a", "some value")
	for _, u := range []*almanacv1.CreateUserRequest{
		{User: &almanacv1.User{Name: "root"}, Password: "secret"},
		{User: &almanacv1.User{Name: "ann", Grants: []string{"read:default/a"}}, Password: "pens"},
	} {
		if _, err := anybody.Access.CreateUser(ctx, u); err != nil {
			t.Fatal(err)
		}
	}
	token := tokenFor(ctx, t, anybody, "roots", "root")
	root := showing(t, n, token)
	if _, err := root.Access.Set(ctx, true); err != nil {
		t.Fatal(err)
	}
	ann, err := client.Open(ctx, client.Options{Endpoints: []string{n.Address()}, User: "ann", Password: "pens"})
	if err != nil {
		t.Fatal(err)
	}
	defer ann.Close()
	wantValue(t, ann, "a", "some value")
	for range 3 {
		_, err = ann.KV.Put(ctx, []byte("a"), []byte("another value"))
		wantReason(t, "ann writes", err, denied)
	}
	_, err = ann.Access.ListUsers(ctx)
	wantReason(t, "ann lists users", err, denied)
	for path, want := range map[string]int{
		"/metrics": http.StatusUnauthorized, "/v1/kv/default/a": http.StatusUnauthorized,
	} {
		if got := visit(ctx, t, http.DefaultClient, "GET", "http://"+n.HTTPAddress()+path, ""); got != want {
			t.Errorf("%s: %d", path, got)
		}
	}
	http.DefaultClient.CloseIdleConnections()
	if e, err := clientv3.New(clientv3.Config{
		Endpoints: []string{n.Address()}, Username: "ann", Password: "guess", Context: ctx, Logger: zap.NewNop(),
	}); err == nil {
		t.Error("a wrong password works")
		_ = e.Close()
	}
	stop(n)

	text, err := os.ReadFile(o.Audit)
	if err != nil {
		t.Fatal(err)
	}
	for _, secret := range []string{"value", "pens", "secret", "guess", token} {
		if bytes.Contains(text, []byte(secret)) {
			t.Errorf("the audit has %q", secret)
		}
	}
	has := make(map[string]bool)
	for line := range strings.Lines(string(text)) {
		var x struct {
			Time                                         time.Time
			User, Proof, Address, Method, Needs, Outcome string
			Request                                      json.RawMessage
			Times                                        int
		}
		if err := json.Unmarshal([]byte(line), &x); err != nil || x.Time.IsZero() {
			t.Errorf("%s: %v", line, err)
		}
		if x.Address != "127.0.0.1" && x.Method != "almanac start" {
			t.Errorf("no address: %s", line)
		}
		has[strings.Join([]string{x.User, x.Proof, x.Method, x.Needs, string(x.Request), x.Outcome}, " ")] = true
	}
	for _, want := range []string{
		`anonymous  /almanac.v1.Access/CreateUser  {"user":{"name":"ann","grants":["read:default/a"]}} done`,
		`root token roots /almanac.v1.Access/Set  {"on":true} done`,
		`ann password /almanac.v1.Access/Login   done`,
		`ann login /almanac.v1.KV/Put write:default/a  refused`,
		`ann login /almanac.v1.Access/ListUsers admin  refused`,
		`anonymous  /metrics view  refused`,
		`anonymous  /almanac.v1.KV/Get read:default/a  refused`,
		`ann password /etcdserverpb.Auth/Authenticate   refused`,
	} {
		if !has[want] {
			t.Errorf("the audit lacks %s", want)
		}
	}
	if t.Failed() {
		t.Logf("%s", text)
	}
}
