package node

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/observe"
	"github.com/almanacdb/almanac/internal/disk/certs"
	"github.com/almanacdb/almanac/internal/network/ports"
	"github.com/almanacdb/almanac/internal/server/bootstrap"
	"github.com/almanacdb/almanac/internal/test/poll"
)

// newAuthority returns a directory with a CA and a certificate of root.
func newAuthority(t *testing.T) certs.Dir {
	t.Helper()
	d := certs.Dir{Path: t.TempDir(), Now: time.Now}
	if err := errors.Join(d.NewAuthority(), d.NewUser(filepath.Join(d.Path, certs.Root), certs.Root)); err != nil {
		t.Fatal(err)
	}
	return d
}

// given returns a copy of a CA, as an operator gives it to a node.
func given(t *testing.T, from certs.Dir) string {
	t.Helper()
	to := t.TempDir()
	for _, name := range []string{"ca.crt", "ca.key"} {
		b, err := os.ReadFile(filepath.Join(from.Path, name))
		if err == nil {
			err = os.WriteFile(filepath.Join(to, name), b, 0o600)
		}
		if err != nil {
			t.Fatal(err)
		}
	}
	return to
}

// connectAs returns a client with certificates.
func connectAs(t *testing.T, dir string, nodes ...*Node) *client.Client {
	t.Helper()
	o := client.Options{Certs: dir, ConnectFor: 5 * time.Second}
	for _, n := range nodes {
		o.Endpoints = append(o.Endpoints, n.Address())
	}
	c, err := client.Open(t.Context(), o)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = c.Close() })
	return c
}

func TestOptionsDecideWhetherNodeUsesTLS(t *testing.T) {
	for _, x := range []struct {
		set  func(*Options)
		want bool
	}{
		{func(*Options) {}, false},
		{func(o *Options) { o.Listen = "0.0.0.0:7400" }, true},
		{func(o *Options) { o.Peer = "db-1.example:7401" }, true},
		{func(o *Options) { o.HTTP = ":7402" }, true},
		{func(o *Options) { o.Listen, o.Insecure = "0.0.0.0:7400", true }, false},
		{func(o *Options) { o.Certs = "certs" }, true},
		{func(o *Options) { o.Certs, o.Insecure = "certs", true }, true},
	} {
		o := testOptions("data")
		x.set(&o)
		if got := o.encrypts(); got != x.want {
			t.Errorf("%+v: %v", o, got)
		}
	}
}

// A cluster forms over TLS, and accepts only users with a certificate from its CA.
func TestEncryptedCluster(t *testing.T) {
	t.Parallel()
	ca := newAuthority(t)
	var nodes []*Node
	for _, o := range joined(t, 3) {
		o.Certs = given(t, ca)
		nodes = append(nodes, start(t, o))
	}
	root := connectAs(t, filepath.Join(ca.Path, certs.Root), nodes...)
	annsCerts := filepath.Join(ca.Path, "ann")
	if err := ca.NewUser(annsCerts, "ann"); err != nil {
		t.Fatal(err)
	}
	ann := connectAs(t, annsCerts, nodes...)
	_, err := ann.Cluster.Init(poll.Context(t, 20*time.Second))
	wantReason(t, "a user forms the cluster", err, denied)
	poll.Until(t, 20*time.Second, "init", func(ctx context.Context) error {
		_, err := root.Cluster.Init(ctx)
		return err
	})
	put(t, root, "a", "1")
	wantValue(t, root, "a", "1")
	for _, n := range nodes { // access is on from the first moment
		_, err := connectAs(t, annsCerts, n).KV.Get(poll.Context(t, 20*time.Second), []byte("a"))
		wantReason(t, "a user without a grant reads", err, denied)
	}
	for who, x := range map[string]struct{ dir, says string }{
		"nobody":                {"", "accepts only encrypted connections"},
		"root of another CA":    {filepath.Join(newAuthority(t).Path, certs.Root), "ca.crt"},
		"a node":                {nodes[0].opts.Certs, "rejected the client certificate"},
		"one with no directory": {"nowhere", "cannot be used"},
	} {
		_, err := connectAs(t, x.dir, nodes[0]).KV.Get(poll.Context(t, 10*time.Second), []byte("a"))
		if err == nil || !strings.Contains(err.Error(), x.says) ||
			!strings.Contains(err.(*client.Error).Remedy, "--certs") {
			t.Errorf("%s gets %v", who, err)
		}
	}
}

// A node that other machines can reach needs certificates, unless it is a single-node cluster.
func TestReachableNodeRequiresCertificates(t *testing.T) {
	t.Parallel()
	o := testOptions(t.TempDir())
	o.Peer, o.Join = "0.0.0.0:0", []string{"127.0.0.1:1"}
	_, err := Start(o)
	if f := wantFault(t, err, fault.Invalid); !strings.Contains(f.Remedy, "ca.key") ||
		!strings.Contains(f.Remedy, "--insecure") {
		t.Errorf("%v: %s", f, f.Remedy)
	}
}

// A single node needs no setup: it creates the certificates for itself and for root.
func TestSingleNodeCreatesItsCertificates(t *testing.T) {
	n := &Node{opts: testOptions(t.TempDir())}
	n.opts.setDefaults()
	var err error
	if n.ports, err = ports.Open(ports.Options{
		Listen: "127.0.0.1:0", Peer: "127.0.0.1:0", HTTP: "127.0.0.1:0", Observe: observe.Join(),
	}); err != nil {
		t.Fatal(err)
	}
	defer n.ports.Close()
	n.self = bootstrap.NewSelf(base.NodeDescriptor{}, n.opts.Logger)
	n.opts.Listen = "0.0.0.0:7400" // the ports listen elsewhere, so that no other machine reaches the test
	for range 2 {                  // a restart keeps them
		if err := n.encrypt(); err != nil {
			t.Fatal(err)
		}
	}
	for path, name := range map[string]string{n.RootCerts(): certs.Root, n.opts.certs().Path: certs.Node} {
		set, err := certs.Dir{Path: path, Now: time.Now}.Load()
		if err != nil || !set.Is(name, nil) {
			t.Errorf("%s: %v", path, err)
		}
	}
	if now, later := n.warnings(time.Now()), n.warnings(time.Now().AddDate(2, 0, -29)); len(now) > 0 ||
		len(later) != 1 || !strings.Contains(later[0], "almanac cert node") {
		t.Errorf("the node warns now: %q, and 29 days before the end: %q", now, later)
	}
	n.opts.Join = []string{"127.0.0.1:1"}
	n.opts.DataDir = t.TempDir()
	wantFault(t, n.encrypt(), fault.Invalid)
}

// writes has a client write all the time until the result is called. No write may fail.
func writes(t *testing.T, c *client.Client) (end func()) {
	done, ended := make(chan struct{}), make(chan struct{})
	go func() {
		defer close(ended)
		for n := 0; ; n++ {
			select {
			case <-done:
				if n == 0 {
					t.Error("nothing was written")
				}
				return
			default:
			}
			if _, err := c.KV.Put(poll.Context(t, time.Minute), []byte("load"), []byte(fmt.Sprint(n))); err != nil {
				t.Errorf("a write failed: %v", err)
				<-done
				return
			}
		}
	}()
	return func() { close(done); <-ended }
}

// The cluster's CA is rotated under load, as docs/operating/security.md describes, without any
// effect on clients.
func TestCARotationUnderLoad(t *testing.T) {
	t.Parallel()
	before, after := newAuthority(t), newAuthority(t)
	var nodes []*Node
	for _, o := range joined(t, 3) {
		o.Certs = given(t, before)
		nodes = append(nodes, start(t, o))
	}
	user := filepath.Join(before.Path, certs.Root)
	root := connectAs(t, user, nodes...)
	poll.Until(t, 20*time.Second, "init", func(ctx context.Context) error {
		_, err := root.Cluster.Init(ctx)
		return err
	})
	put(t, root, "a", "1")
	read := func(path ...string) []byte {
		b, err := os.ReadFile(filepath.Join(path...))
		if err != nil {
			t.Fatal(err)
		}
		return b
	}
	write := func(b []byte, path ...string) {
		if err := os.WriteFile(filepath.Join(path...), b, 0o600); err != nil {
			t.Fatal(err)
		}
	}
	end := writes(t, root)
	for _, step := range []struct {
		what string
		node func(dir string)
		user func()
	}{
		{"both authorities count", func(dir string) {
			write(append(read(before.Path, "ca.crt"), read(after.Path, "ca.crt")...), dir, "ca.crt")
		},
			func() { write(append(read(before.Path, "ca.crt"), read(after.Path, "ca.crt")...), user, "ca.crt") }},
		{"all have new certificates", func(dir string) { write(read(after.Path, "ca.key"), dir, "ca.key") },
			func() {
				for _, name := range []string{"tls.crt", "tls.key"} {
					write(read(after.Path, certs.Root, name), user, name)
				}
			}},
		{"only the new authority counts", func(dir string) { write(read(after.Path, "ca.crt"), dir, "ca.crt") },
			func() { write(read(after.Path, "ca.crt"), user, "ca.crt") }},
	} {
		step.user()
		for _, n := range nodes {
			step.node(n.opts.Certs)
			// the node does so every 10 s
			poll.Until(t, 20*time.Second, step.what, func(context.Context) error {
				return errors.Join(n.renew(n.certs()), n.tls.Reload())
			})
		}
		put(t, root, "a", step.what)
	}
	end()
	wantValue(t, connectAs(t, filepath.Join(after.Path, certs.Root), nodes...), "a", "only the new authority counts")
	if _, err := connectAs(t, filepath.Join(newAuthority(t).Path, certs.Root),
		nodes...).KV.Get(poll.Context(t, 5*time.Second), []byte("a")); err == nil {
		t.Error("a certificate of another authority counts")
	}
}

// A cluster without certificates can enable TLS without downtime: nodes accept both plaintext and
// TLS connections until all of them use TLS.
func TestTLSCanBeEnabledWithoutDowntime(t *testing.T) {
	t.Parallel()
	ca := newAuthority(t)
	options := joined(t, 3)
	listen := freeAddresses(t, 3)
	nodes := make([]*Node, 3)
	for i := range options {
		options[i].Listen = listen[i]
		nodes[i] = start(t, options[i])
	}
	plain := connect(t, nodes...)
	poll.Until(t, 20*time.Second, "init", func(ctx context.Context) error {
		_, err := plain.Cluster.Init(ctx)
		return err
	})
	put(t, plain, "a", "0")
	root := connectAs(t, filepath.Join(ca.Path, certs.Root), nodes...)
	for _, step := range []struct {
		insecure bool
		clients  []*client.Client
	}{{true, []*client.Client{plain, root}}, {false, []*client.Client{root}}} {
		end := writes(t, step.clients[0])
		for i := range options {
			stop(nodes[i])
			options[i].Insecure = step.insecure
			if options[i].Certs == "" {
				options[i].Certs = given(t, ca)
			}
			nodes[i] = start(t, options[i])
			put(t, root, "a", fmt.Sprint(step.insecure, i))
		}
		end()
		poll.Until(t, 20*time.Second, fmt.Sprintf("each node names all nodes that take clear text, with insecure = %v",
			step.insecure), func(ctx context.Context) error {
			for _, n := range nodes {
				st, err := connectAs(t, filepath.Join(ca.Path, certs.Root), n).Cluster.Status(ctx)
				if err != nil {
					return err
				}
				problems := strings.Join(st.GetProblems(), "\n")
				for _, other := range nodes {
					if strings.Contains(problems, other.PeerAddress()+
						" also accepts unencrypted connections") != step.insecure {
						return fmt.Errorf("node %s says of node %s: %q", n.PeerAddress(), other.PeerAddress(), problems)
					}
				}
			}
			return nil
		})
		for _, c := range step.clients {
			wantValue(t, c, "a", fmt.Sprint(step.insecure, 2))
		}
	}
	if _, err := plain.KV.Get(poll.Context(t, 5*time.Second), []byte("a")); err == nil {
		t.Error("a closed cluster answers a client without certificates")
	}
}

// A node with a different CA, without one, or with a badly skewed clock cannot join the cluster,
// and its log explains why.
func TestUntrustedNodeCannotJoin(t *testing.T) {
	t.Parallel()
	ca := newAuthority(t)
	o := testOptions(t.TempDir())
	o.Certs = given(t, ca)
	member := start(t, o)
	for what, x := range map[string]struct {
		certs string
		years int // how far its clock is ahead
		says  string
	}{
		"another CA":      {given(t, newAuthority(t)), 0, "was signed by an unknown CA"},
		"no certificates": {"", 0, "--certs"},
		"a wrong clock":   {given(t, ca), 3, "according to this machine's clock"},
	} {
		logged, log := io.Pipe()
		told := make(chan struct{})
		go func() {
			for lines := bufio.NewScanner(logged); lines.Scan(); {
				if strings.Contains(lines.Text(), "waiting for a node in --join") &&
					strings.Contains(lines.Text(), x.says) {
					close(told) // the node says it once
				}
			}
		}()
		o := testOptions(t.TempDir())
		o.Certs, o.Join, o.Logger = x.certs, []string{member.PeerAddress()}, slog.New(slog.NewTextHandler(log, nil))
		o.Now = func() time.Time { return time.Now().AddDate(x.years, 0, 0) }
		n := start(t, o)
		select {
		case <-told:
		case <-poll.Context(t, 10*time.Second).Done():
			t.Errorf("%s: the log does not say %q", what, x.says)
		}
		stop(n)
		_ = log.Close()
		if n.self.Identity() != nil {
			t.Errorf("%s: the node has joined", what)
		}
	}
}

// A user's certificates become invalid when they are revoked or the user is deleted. Certificates
// issued afterwards are valid.
func TestCertificatesAreRevoked(t *testing.T) {
	t.Parallel()
	ca := newAuthority(t)
	o := testOptions(t.TempDir())
	o.Certs = given(t, ca)
	n := start(t, o)
	ctx := poll.Context(t, time.Minute)
	root := connectAs(t, filepath.Join(ca.Path, certs.Root), n)
	put(t, root, "a", "one")
	add := func() {
		t.Helper()
		if _, err := root.Access.CreateUser(ctx, &almanacv1.CreateUserRequest{
			User: &almanacv1.User{Name: "ann", Grants: []string{"read:default/a"}},
		}); err != nil {
			t.Fatal(err)
		}
	}
	made := func(after time.Duration) *client.Client { // clocks of the machine and of the oracle may differ a little
		t.Helper()
		by, to := certs.Dir{Path: ca.Path, Now: func() time.Time { return time.Now().Add(after) }}, t.TempDir()
		if err := by.NewUser(to, "ann"); err != nil {
			t.Fatal(err)
		}
		return connectAs(t, to, n)
	}
	before, after := made(-10*time.Minute), made(10*time.Minute)
	add()
	wantValue(t, before, "a", "one")
	if _, err := root.Access.AlterUser(ctx, &almanacv1.AlterUserRequest{Name: "ann", Revoke: true}); err != nil {
		t.Fatal(err)
	}
	_, err := before.KV.Get(ctx, []byte("a"))
	wantReason(t, "a revoked certificate", err, unproved)
	wantValue(t, after, "a", "one")

	if _, err := root.Access.DeleteUser(ctx, "ann"); err != nil {
		t.Fatal(err)
	}
	_, err = after.KV.Get(ctx, []byte("a"))
	wantReason(t, "a deleted user", err, denied)
	add()
	_, err = before.KV.Get(ctx, []byte("a"))
	wantReason(t, "the certificate of an earlier user", err, unproved)
	wantValue(t, after, "a", "one")
}

// A node checks certificates against oracle time once it knows it, so a wrong local clock does not
// expire them.
func TestCertificateValidityUsesOracleTime(t *testing.T) {
	t.Parallel()
	ca := newAuthority(t)
	o := testOptions(t.TempDir())
	o.Certs = given(t, ca)
	var wrong atomic.Bool
	o.Now = func() time.Time {
		if wrong.Load() {
			return time.Now().AddDate(5, 0, 0)
		}
		return time.Now()
	}
	n := start(t, o)
	put(t, connectAs(t, filepath.Join(ca.Path, certs.Root), n), "a", "1")
	wrong.Store(true)
	wantValue(t, connectAs(t, filepath.Join(ca.Path, certs.Root), n), "a", "1")
	if w := n.warnings(n.now()); len(w) > 0 {
		t.Error(w)
	}
}
