package auth

import (
	"context"
	"crypto/sha256"
	"fmt"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/rbac"
)

// world is a guard with clocks that the test moves.
type world struct {
	*Authorizer
	mono clock.Mono
	ms   int64
}

func newWorld(closed bool) *world {
	w := &world{mono: 1, ms: 1000}
	w.Authorizer = New(Options{Mono: func() clock.Mono { return w.mono }, OracleMS: func() int64 {
		return w.ms
	}, Validity: time.Minute, Closed: closed})
	return w
}

// records returns the records of a user ann who may read a, and of root's token.
func records(t *testing.T, change uint64, on bool) *rbac.Snapshot {
	t.Helper()
	grants, err := rbac.ParseAll([]string{"read:shop/a"})
	if err != nil {
		t.Fatal(err)
	}
	return rbac.NewSnapshot(rbac.Rules{On: on, Changes: change}, []*rbac.User{{Name: "ann", Grants: grants}}, nil,
		[]*rbac.Token{
			{Name: "ann's", User: "ann", Hash: sha256.Sum256([]byte("ann")), ExpiresMS: 2000},
			{Name: "root's", User: rbac.Root, Hash: sha256.Sum256([]byte("root"))},
		})
}

// showing returns the context of a call that shows a token.
func showing(token string) context.Context {
	return metadata.NewIncomingContext(context.Background(), metadata.Pairs("authorization", "Bearer "+token))
}

var readsA = rbac.Grant{Action: rbac.Read, Keyspace: "shop"}

func init() { readsA.Span.Start, readsA.Span.End = []byte("a"), []byte("a\x00") }

func (w *world) wants(t *testing.T, token string, kind fault.Kind) {
	t.Helper()
	ctx := context.Background()
	if token != "" {
		ctx = showing(token)
	}
	if err := w.Authorize(ctx, "call", Always(readsA), nil); fault.KindOf(err) != kind {
		t.Errorf("token %q: %v, want kind %v", token, err, kind)
	}
}

func TestAuthorizerIsOpenUntilAccessControlIsEnabled(t *testing.T) {
	w := newWorld(false)
	w.wants(t, "", 0)
	w.wants(t, "bad", 0)
	w.Install(records(t, 1, false), w.mono)
	w.wants(t, "", 0)
	w.Install(records(t, 2, true), w.mono)
	w.wants(t, "", fault.Unauthenticated)
	w.wants(t, "bad", fault.Unauthenticated)
	w.wants(t, "ann", 0)
	w.wants(t, "root", 0)
	if err := w.Authorize(showing("ann"), "call", Always(rbac.OnCluster(rbac.Admin)),
		nil); fault.KindOf(err) != fault.PermissionDenied {
		t.Error(err)
	}
}

func TestExpiredCredentialsAreRejected(t *testing.T) {
	w := newWorld(false)
	w.Install(records(t, 1, true), w.mono)
	w.wants(t, "ann", 0)
	w.ms = 2000
	w.wants(t, "ann", fault.Unauthenticated)
	w.wants(t, "root", 0)
}

// A node that gets no confirmation from placement may have cached permissions that were revoked.
func TestStalePermissionsAdmitOnlyRoot(t *testing.T) {
	w := newWorld(false)
	w.Install(records(t, 1, true), w.mono)
	w.mono = w.mono.Add(time.Minute - 1)
	w.wants(t, "ann", 0)
	w.Confirm(7, w.mono) // another change
	w.mono++
	w.wants(t, "ann", fault.Unavailable)
	w.wants(t, "root", 0)
	w.Confirm(1, w.mono)
	w.wants(t, "ann", 0)
}

// If access control was enabled before a restart, the node serves no caller until it has received
// the permissions again.
func TestRestartedNodeWaitsForPermissions(t *testing.T) {
	w := newWorld(true)
	ctx, cancel := context.WithCancel(showing("root"))
	cancel()
	if err := w.Authorize(ctx, "call", Always(readsA), nil); fault.KindOf(err) != fault.Unavailable {
		t.Error(err)
	}
	authorized := make(chan error)
	go func() { authorized <- w.Authorize(showing("bad"), "call", Always(readsA), nil) }()
	w.Install(records(t, 1, true), w.mono)
	if err := <-authorized; fault.KindOf(err) != fault.Unauthenticated {
		t.Error(err)
	}
}

// While access control is disabled, authorization costs almost nothing.
func BenchmarkOpen(b *testing.B) {
	g, ctx := New(Options{}), context.Background()
	r := &Registrar{Authorizer: g, Methods: Methods{"call": Unmetered(Always())}}
	call := r.unary("call",
		func(_ any, ctx context.Context, _ func(any) error, around grpc.UnaryServerInterceptor) (any, error) {
			return around(ctx, nil, nil, func(context.Context, any) (any, error) { return nil, nil })
		})
	b.ReportAllocs()
	for b.Loop() {
		if _, err := call(nil, ctx, nil, nil); err != nil {
			b.Fatal(err)
		}
	}
}

// BenchmarkAuthorize authorizes calls of a user with 200 grants. Each call is authenticated
// separately.
func BenchmarkAuthorize(b *testing.B) {
	var grants []rbac.Grant
	for i := range 200 {
		grants = append(grants, rbac.OnKeys(rbac.Read, "shop", base.PointSpan(fmt.Appendf(nil, "orders/%03d", i))))
	}
	g := New(Options{Mono: func() clock.Mono { return 1 }, OracleMS: func() int64 { return 1 }, Validity: time.Minute})
	g.Install(rbac.NewSnapshot(rbac.Rules{On: true, Changes: 1}, []*rbac.User{{Name: "ann", Grants: grants}}, nil,
		[]*rbac.Token{{Name: "ann's", User: "ann", Hash: sha256.Sum256([]byte("ann"))}}), 1)
	ctx, rule := showing("ann"), Always(grants[117])
	b.ReportAllocs()
	for b.Loop() {
		if err := g.Authorize(ctx, "", rule, nil); err != nil {
			b.Fatal(err)
		}
	}
}
