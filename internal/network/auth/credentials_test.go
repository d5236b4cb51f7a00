package auth

import (
	"context"
	"net"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc/peer"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/rbac"
)

// certifiedAddr is the address of a connection with a client certificate.
type certifiedAddr struct {
	net.Addr
	name string
}

func (a certifiedAddr) CommonName() string       { return a.name }
func (certifiedAddr) CertificateMade() time.Time { return time.UnixMilli(1) }

func TestCallerCacheSeparatesNamesFromTokens(t *testing.T) {
	w := newWorld(false)
	b := records(t, 1, true)
	b.Users["token x"] = &rbac.User{Name: "token x", Grants: []rbac.Grant{readsA}}
	w.Install(b, w.mono)
	ctx := peer.NewContext(t.Context(), &peer.Peer{Addr: certifiedAddr{name: "token x"}})
	if err := w.Authorize(ctx, "call", Always(readsA), nil); err != nil {
		t.Fatal(err)
	}
	w.wants(t, "x", fault.Unauthenticated)
}

// The goroutine that calls AuthorizeStreams is also the one that installs the records.
func TestAuthorizeStreamsDoesNotWaitForRecords(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		w := newWorld(true)
		result := make(chan error)
		go func() {
			_, done := w.Watch(showing("ann"), "call", readsA)
			result <- done()
		}()
		synctest.Wait()
		w.AuthorizeStreams()
		w.Install(records(t, 1, true), w.mono)
		if err := <-result; err != nil {
			t.Error(err)
		}
	})
}

func TestWatchEndsWithCredentials(t *testing.T) {
	w := newWorld(false)
	anonymous, anonymousDone := w.Watch(t.Context(), "call", readsA)
	ann, annDone := w.Watch(showing("ann"), "call", readsA)
	w.Install(records(t, 1, true), w.mono)
	if anonymous.Err() == nil || ann.Err() != nil {
		t.Errorf("after access control was enabled: anonymous %v, ann %v", anonymous.Err(), ann.Err())
	}
	w.ms = 2000
	w.AuthorizeStreams()
	for _, err := range []error{context.Cause(ann), annDone(), anonymousDone()} {
		if fault.KindOf(err) != fault.Unauthenticated {
			t.Errorf("got %v", err)
		}
	}
}

func TestAuthenticatedAdmitsAnonymousOnlyWithGrants(t *testing.T) {
	w := newWorld(false)
	wants := func(ctx context.Context, kind fault.Kind) {
		t.Helper()
		if err := w.Authorize(ctx, "call", Authenticated, nil); fault.KindOf(err) != kind {
			t.Errorf("got %v, want kind %v", err, kind)
		}
	}
	w.Install(records(t, 1, true), w.mono)
	wants(showing("ann"), 0)
	wants(showing("bad"), fault.Unauthenticated)
	wants(t.Context(), fault.Unauthenticated)
	b := records(t, 2, true)
	b.Users[rbac.Anonymous] = &rbac.User{Name: rbac.Anonymous, Grants: []rbac.Grant{readsA}}
	w.Install(b, w.mono)
	wants(t.Context(), 0)
}

func TestSignUsesPreviousSecretUntilNodesKnowTheNewOne(t *testing.T) {
	w := newWorld(false)
	lagging, renewed := records(t, 1, true), records(t, 2, true)
	lagging.Rules.Secrets = []rbac.Secret{{MadeMS: 1, Key: [32]byte{1}}}
	renewed.Rules.Secrets = []rbac.Secret{{MadeMS: w.ms, Key: [32]byte{2}}, lagging.Rules.Secrets[0]}
	w.Install(lagging, w.mono)
	for after, want := range map[time.Duration]fault.Kind{0: 0, secretDelay: fault.Unauthenticated} {
		token, err := Sign(renewed, "ann", "id", w.ms+after.Milliseconds(), time.Hour)
		if err != nil {
			t.Fatal(err)
		}
		w.wants(t, token, want)
	}
}

func TestInstallRootAdmitsOnlyRoot(t *testing.T) {
	w := newWorld(true)
	w.InstallRoot(records(t, 1, true).RootOnly())
	w.Confirm(1, w.mono)
	w.wants(t, "root", 0)
	w.wants(t, "ann", fault.Unavailable)
	w.wants(t, "", fault.Unavailable)
	if _, known := w.Known(); known {
		t.Error("the guard reports saved records as current")
	}
	w.Install(records(t, 1, true), w.mono)
	w.InstallRoot(records(t, 1, true).RootOnly())
	w.wants(t, "ann", 0)
}
