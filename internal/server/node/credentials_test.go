package node

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	grpcstatus "google.golang.org/grpc/status"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/disk/certs"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/rbac"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// secured is a node with access control enabled, and a client of the administrator "ops".
type secured struct {
	*Node
	t   *testing.T
	ctx context.Context
	ops *client.Client
}

// startWithPasswords starts a node without TLS. The user ann has the password "pens".
func startWithPasswords(t *testing.T) *secured {
	t.Helper()
	o := testOptions(t.TempDir())
	o.HTTPAPI = true
	s := &secured{Node: start(t, o), t: t, ctx: poll.Context(t, time.Minute)}
	s.ops = connect(t, s.Node)
	put(t, s.ops, "a", "one")
	s.addUser("ann", "pens", "read:default/*", "subscribe:mail")
	s.addUser("ops", "", "admin", "manage:*", "publish:*", "subscribe:*")
	s.ops = showing(t, s.Node, tokenFor(s.ctx, t, s.ops, "ops", "ops"))
	s.must(s.ops.Access.Set(s.ctx, true))
	return s
}

// startWithTLS starts a node whose administrator is root, by certificate.
func startWithTLS(t *testing.T, ca certs.Dir) *secured {
	t.Helper()
	o := testOptions(t.TempDir())
	o.HTTPAPI, o.Certs = true, given(t, ca)
	s := &secured{Node: start(t, o), t: t, ctx: poll.Context(t, time.Minute)}
	s.ops = connectAs(t, filepath.Join(ca.Path, certs.Root), s.Node)
	put(t, s.ops, "a", "one")
	return s
}

func (s *secured) must(_ any, err error) {
	s.t.Helper()
	if err != nil {
		s.t.Fatal(err)
	}
}

func (s *secured) addUser(name, password string, grants ...string) {
	s.t.Helper()
	r := &almanacv1.CreateUserRequest{User: &almanacv1.User{Name: name, Grants: grants}, Password: password}
	s.must(s.ops.Access.CreateUser(s.ctx, r))
}

func (s *secured) revoke(name string) {
	s.t.Helper()
	s.must(s.ops.Access.AlterUser(s.ctx, &almanacv1.AlterUserRequest{Name: name, Revoke: true}))
}

func (s *secured) open(o client.Options) *client.Client {
	s.t.Helper()
	o.Endpoints = []string{s.Address()}
	c, err := client.Open(s.t.Context(), o)
	s.must(nil, err)
	s.t.Cleanup(func() { _ = c.Close() })
	return c
}

func (s *secured) dial() *grpc.ClientConn {
	s.t.Helper()
	conn, err := grpc.NewClient(s.Address(), grpc.WithTransportCredentials(insecure.NewCredentials()))
	s.must(nil, err)
	s.t.Cleanup(func() { _ = conn.Close() })
	return conn
}

// request makes an HTTP request. headers are pairs of name and value.
func (s *secured) request(method, path, body string, headers ...string) (code int, cookies []*http.Cookie) {
	s.t.Helper()
	r, err := http.NewRequestWithContext(s.ctx, method, "http://"+s.HTTPAddress()+path, strings.NewReader(body))
	s.must(nil, err)
	for i := 0; i < len(headers); i += 2 {
		r.Header.Set(headers[i], headers[i+1])
	}
	r.Host, r.Close = r.Header.Get("Host"), true
	response, err := http.DefaultClient.Do(r)
	s.must(nil, err)
	defer response.Body.Close()
	_, _ = io.Copy(io.Discard, response.Body)
	return response.StatusCode, response.Cookies()
}

// trustOnly returns a directory with the CA's certificate and no client certificate.
func trustOnly(t *testing.T, ca certs.Dir) string {
	t.Helper()
	dir := given(t, ca)
	if err := os.Remove(filepath.Join(dir, "ca.key")); err != nil {
		t.Fatal(err)
	}
	return dir
}

const annsLogin = `{"user":"ann","password":"pens"}`

func TestLoginIgnoresRevokedCredentials(t *testing.T) {
	t.Parallel()
	s := startWithPasswords(t)
	old, _, err := s.ops.Access.Login(s.ctx, "ann", "pens", 0)
	s.must(nil, err)
	etcd, err := clientv3.New(clientv3.Config{
		Endpoints: []string{s.Address()}, Username: "ann", Password: "pens", Context: s.ctx, Logger: zap.NewNop(),
	})
	s.must(nil, err)
	defer etcd.Close()
	s.revoke("ann")

	if code, _ := s.request("POST", "/v1/login", annsLogin, "Cookie",
		"almanac-session="+old); code != http.StatusNoContent {
		t.Errorf("a browser's login returned %d", code)
	}
	conn, stale := s.dial(), metadata.AppendToOutgoingContext(s.ctx, "token", old)
	s.must(almanacv1.NewAccessClient(conn).Login(stale, &almanacv1.LoginRequest{User: "ann", Password: "pens"}))
	s.must(etcdserverpb.NewAuthClient(conn).
		Authenticate(stale, &etcdserverpb.AuthenticateRequest{Name: "ann", Password: "pens"}))
	s.must(etcd.Get(s.ctx, "a"))
	_, err = almanacv1.NewEventsClient(conn).ListTopics(stale, &almanacv1.ListTopicsRequest{})
	if grpcstatus.Code(err) != codes.Unauthenticated {
		t.Errorf("a call that depends on its caller returned %v", err)
	}
}

// One call may fail, but the client must not keep using the revoked login.
func TestClientLogsInAgainAfterRevocation(t *testing.T) {
	t.Parallel()
	s := startWithPasswords(t)
	for name, call := range map[string]func(*client.Client) error{
		"shared stream": func(c *client.Client) error {
			_, err := c.KV.Get(s.ctx, []byte("a"))
			return err
		},
		"own stream": func(c *client.Client) error {
			for _, err := range c.KV.Scan(s.ctx, client.Prefix([]byte("a")), client.ScanOptions{}) {
				if err != nil {
					return err
				}
			}
			return nil
		},
	} {
		ann := s.open(client.Options{User: "ann", Password: "pens"})
		s.must(nil, call(ann))
		s.revoke("ann")
		_ = call(ann)
		if err := call(ann); err != nil {
			t.Errorf("%s: %v", name, err)
		}
	}
}

func TestSubscriptionSurvivesEndOfRecentLogin(t *testing.T) {
	t.Parallel()
	s := startWithPasswords(t)
	s.must(s.ops.Events.CreateTopic(s.ctx, "mail", client.TopicOptions{Partitions: 1}))
	sub, err := s.open(client.Options{User: "ann", Password: "pens"}).Events.Subscribe(s.ctx,
		client.SubscribeOptions{Topic: "mail", Group: "g"})
	s.must(nil, err)
	s.revoke("ann")
	s.must(s.ops.Events.Publish(s.ctx, "mail", client.NewEvent{}))
	s.must(sub.Next(s.ctx))
}

func TestRootTokensDoNotDependOnItsRecord(t *testing.T) {
	t.Parallel()
	s := startWithPasswords(t)
	newToken := func(name string) *client.Client { return showing(t, s.Node, tokenFor(s.ctx, t, s.ops, name, "root")) }
	wantRevoked := func(when string, c *client.Client) {
		t.Helper()
		_, err := c.KV.Get(s.ctx, []byte("a"))
		wantReason(t, when, err, unproved)
	}
	first := newToken("first")
	s.addUser("root", "secret")
	wantValue(t, first, "a", "one")
	s.revoke("root")
	second := newToken("second")
	s.must(s.ops.Access.DeleteUser(s.ctx, "root"))
	wantRevoked("after the record was deleted", first)
	wantValue(t, second, "a", "one")

	s.revoke("root")
	wantRevoked("after a revocation without a record", second)
	third := newToken("third")
	_, err := third.Access.AlterUser(s.ctx, &almanacv1.AlterUserRequest{Name: "root", Revoke: true})
	if e, ok := err.(*client.Error); !ok || e.Reason != denied || !strings.Contains(e.Remedy, "--user root") {
		t.Errorf("revoking the caller's own token returned %v", err)
	}
	s.addUser("root", "other")
	wantRevoked("after the record was added again", second)
	wantValue(t, third, "a", "one")
	_, err = s.ops.Access.CreateUser(s.ctx, &almanacv1.CreateUserRequest{User: &almanacv1.User{Name: "root"}})
	wantReason(t, "overwriting root's password", err, client.ReasonAlreadyExists)
}

func TestRestoreKeepsRootAndRevocations(t *testing.T) {
	t.Parallel()
	ca := newAuthority(t)
	earlier := certs.Dir{Path: ca.Path, Now: func() time.Time { return time.Now().Add(-10 * time.Minute) }}
	from, to := startWithTLS(t, ca), startWithTLS(t, ca)
	from.addUser("root", "old")
	for _, name := range []string{"bob", "eve"} {
		from.must(nil, earlier.NewUser(filepath.Join(ca.Path, name), name))
		from.addUser(name, "")
		from.must(from.ops.Access.DeleteUser(from.ctx, name))
	}
	backup, err := from.ops.Backups.Begin(from.ctx)
	from.must(nil, err)

	nightly := to.open(client.Options{Certs: trustOnly(t, ca), Token: tokenFor(to.ctx, t, to.ops, "nightly", "root")})
	to.addUser("eve", "", "read:default/*")
	for _, check := range []bool{true, false, false} { // a restore can be run again
		to.must(to.ops.Backups.Load(to.ctx, &almanacv1.BackupsLoadRequest{Users: backup.GetUsers(), Check: check}))
	}
	_, err = nightly.KV.Get(to.ctx, []byte("a"))
	wantReason(t, "root's token", err, "")
	_, _, err = to.ops.Access.Login(to.ctx, "root", "old", 0)
	wantReason(t, "root's password in the backup", err, unproved)
	to.addUser("bob", "", "read:default/*")
	for _, name := range []string{"bob", "eve"} {
		_, err = connectAs(t, filepath.Join(ca.Path, name), to.Node).KV.Get(to.ctx, []byte("a"))
		wantReason(t, "the revoked certificate of "+name, err, unproved)
	}
}

func TestAccessOffRejectsConnectionsWithoutCertificate(t *testing.T) {
	t.Parallel()
	ca := newAuthority(t)
	s := startWithTLS(t, ca)
	s.addUser("anonymous", "", "read:default/b")
	stranger := s.open(client.Options{Certs: trustOnly(t, ca)})
	s.must(stranger.KV.Get(s.ctx, []byte("b")))
	byToken := s.open(client.Options{Certs: trustOnly(t, ca), Token: tokenFor(s.ctx, t, s.ops, "roots", "root")})
	s.must(byToken.Access.Set(s.ctx, false))

	_, err := stranger.KV.Get(s.ctx, []byte("a"))
	wantReason(t, "a call on the shared stream", err, unproved)
	_, err = stranger.Access.ListUsers(s.ctx)
	wantReason(t, "a unary call", err, unproved)
	wantValue(t, s.ops, "a", "one")
}

func TestReceiveEndsWhenUserIsDeleted(t *testing.T) {
	t.Parallel()
	s := startWithPasswords(t)
	s.must(s.ops.Events.CreateTopic(s.ctx, "mail", client.TopicOptions{Partitions: 1}))
	conn := s.dial()
	as := func(user string) context.Context {
		return metadata.AppendToOutgoingContext(s.ctx, "token", tokenFor(s.ctx, t, s.ops, user+"-receives", user))
	}
	ann, ops := as("ann"), as("ops")
	received := make(chan error, 1)
	go func() {
		wait := time.Minute.Milliseconds()
		_, err := almanacv1.NewEventsClient(conn).
			Receive(ann, &almanacv1.ReceiveRequest{Topic: "mail", Group: "g", WaitMs: &wait})
		received <- err
	}()
	poll.Until(t, 20*time.Second, "the call creates its group", func(context.Context) error {
		_, err := almanacv1.NewGroupsClient(conn).
			Describe(ops, &almanacv1.GroupsDescribeRequest{Topic: "mail", Group: "g"})
		return err
	})
	s.must(s.ops.Access.DeleteUser(s.ctx, "ann"))
	s.must(s.ops.Events.Publish(s.ctx, "mail", client.NewEvent{Payload: []byte("secret")}))
	if err := <-received; grpcstatus.Code(err) != codes.Unauthenticated {
		t.Errorf("Receive returned %v", err)
	}
}

func TestAuthenticationDuringOutage(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	options := joined(t, 3)
	var nodes []*Node
	for _, o := range options {
		nodes = append(nodes, start(t, o))
	}
	s := &secured{Node: nodes[0], t: t, ctx: poll.Context(t, time.Minute), ops: connect(t, nodes...)}
	poll.Until(t, 20*time.Second, "a cluster", func(ctx context.Context) error {
		_, err := s.ops.Cluster.Init(ctx)
		return err
	})
	put(t, s.ops, "a", "one")
	s.addUser("root", "secret")
	s.addUser("ann", "pens", "view")
	revoked := tokenFor(s.ctx, t, s.ops, "revoked", "root")
	s.revoke("root")
	root, ann := tokenFor(s.ctx, t, s.ops, "roots", "root"), tokenFor(s.ctx, t, s.ops, "anns", "ann")
	s.must(memberOf(s.Node).servers.gateway.ChangeAccess(s.ctx, func(_ *rbac.Snapshot, to *wire.ChangeAccess) error {
		to.Rules.On, to.Rules.Secrets = true, []rbac.Secret{{MadeMS: 1, Key: [32]byte{1}}} // due for renewal
		return nil
	}))

	stop(nodes[2])
	login, _, err := s.open(client.Options{}).Access.Login(s.ctx, "ann", "pens", 0)
	s.must(nil, err)
	s.must(showing(t, nodes[1], login).Access.WhoAmI(s.ctx))
	// If the login had waited for the stopped node's records to expire, no later change would name
	// that node.
	short, cancel := context.WithTimeout(s.ctx, 5*time.Second)
	defer cancel()
	r, err := showing(t, s.Node, root).Access.AlterUser(short, &almanacv1.AlterUserRequest{Name: "ann"})
	if err == nil && r.GetPending() == "" {
		t.Error("the login waited for the stopped node")
	}

	stop(nodes[1])
	stop(nodes[0])
	s.Node, s.ctx = start(t, options[0]), poll.Context(t, 10*time.Second)
	for _, x := range []struct {
		name, token string
		want        int
	}{
		{"root", root, http.StatusOK},
		{"root's revoked token", revoked, http.StatusServiceUnavailable},
		{"ann", ann, http.StatusServiceUnavailable},
		{"anonymous", "", http.StatusServiceUnavailable},
	} {
		if code, _ := s.request("GET", "/debug/pprof/", "", "Authorization", "Bearer "+x.token); code != x.want {
			t.Errorf("%s without a quorum: status %d, want %d", x.name, code, x.want)
		}
	}
	s.must(s.open(client.Options{User: "root", Password: "secret"}).Access.WhoAmI(s.ctx))

	start(t, options[1])
	poll.Until(t, 20*time.Second, "ann is served once there is a quorum", func(ctx context.Context) error {
		_, err := almanacv1.NewAccessClient(s.dial()).WhoAmI(metadata.AppendToOutgoingContext(ctx, "token", ann),
			&almanacv1.WhoAmIRequest{})
		return err
	})
}

func TestLoginBehindReverseProxy(t *testing.T) {
	t.Parallel()
	s := startWithPasswords(t)
	s.addUser("anonymous", "", "read:default/a")
	for _, x := range []struct {
		name    string
		headers []string
		secure  bool
	}{
		{"no proxy", nil, false},
		{"basic authentication", []string{"Authorization", "Basic cHJveHk6cHc="}, false},
		{"Host is passed on", []string{"Host", "db.example.com", "Origin", "http://db.example.com"}, false},
		{"Host is replaced", []string{"X-Forwarded-Host", "db.example.com", "Origin", "http://db.example.com"}, false},
		{"X-Forwarded-Proto", []string{"X-Forwarded-Proto", "https, http"}, true},
		{"Forwarded", []string{"Forwarded", `for=192.0.2.1;Proto="https"`}, true},
		{"TLS without a header", []string{"Origin", "https://db.example.com", "Sec-Fetch-Site", "same-origin"}, true},
	} {
		code, cookies := s.request("POST", "/v1/login", annsLogin, x.headers...)
		if code != http.StatusNoContent || len(cookies) != 1 || cookies[0].Secure != x.secure {
			t.Errorf("%s: the login returned %d with %v", x.name, code, cookies)
			continue
		}
		headers := append(x.headers, "Cookie", cookies[0].Name+"="+cookies[0].Value)
		if code, _ := s.request("GET", "/v1/kv/default/", "", headers...); code != http.StatusOK {
			t.Errorf("%s: a request with the cookie returned %d", x.name, code)
		}
	}
	if code, _ := s.request("GET", "/v1/kv/default/a", "", "Host", "db.example.com"); code != http.StatusUnauthorized {
		t.Errorf("an anonymous request for another host name returned %d", code)
	}
}

func TestSessionCookieIsSecureOverTLS(t *testing.T) {
	t.Parallel()
	ca := newAuthority(t)
	s := startWithTLS(t, ca)
	s.addUser("ann", "pens")
	trusted, err := os.ReadFile(filepath.Join(ca.Path, "ca.crt"))
	s.must(nil, err)
	config := &tls.Config{RootCAs: x509.NewCertPool()}
	config.RootCAs.AppendCertsFromPEM(trusted)
	browser := &http.Client{Transport: &http.Transport{TLSClientConfig: config, DisableKeepAlives: true}}
	response, err := browser.Post("https://"+s.HTTPAddress()+"/v1/login", "application/json",
		strings.NewReader(annsLogin))
	s.must(nil, err)
	defer response.Body.Close()
	if cookies := response.Cookies(); len(cookies) != 1 || !cookies[0].Secure {
		t.Errorf("status %d, cookies %v", response.StatusCode, cookies)
	}
}

func TestOnlyCallersWithCredentialsMaySendVeryManyHeaders(t *testing.T) {
	t.Parallel()
	s := startWithPasswords(t)
	s.must(s.ops.Events.CreateTopic(s.ctx, "log", client.TopicOptions{}))
	token := tokenFor(s.ctx, t, s.ops, "publisher", "ops")
	event := `{"headers":[{"name":"h"}` + strings.Repeat(`,{"name":"h"}`, 99) + `]}`
	batch := `{"topic":"log","events":[` + event + strings.Repeat(","+event, 999) + `]}`
	// Only a node that had decoded the batch would answer with 401.
	for credentials, want := range map[string]int{
		"": http.StatusTooManyRequests, "Bearer wrong": http.StatusTooManyRequests, "Bearer " + token: http.StatusOK,
	} {
		code, _ := s.request(http.MethodPost, almanacv1.Events_Publish_FullMethodName, batch,
			"Content-Type", "application/json", "Authorization", credentials)
		if code != want {
			t.Errorf("with the credentials %.12q, the status is %d, want %d", credentials, code, want)
		}
	}
}
