package node

import (
	"net/http"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/disk/certs"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// listening returns the options of a new node without --join, as the command starts it.
func listening(t *testing.T) Options {
	o := testOptions(t.TempDir())
	o.ListensFirst, o.HTTPAPI = true, true
	o.Peer = freeAddresses(t, 1)[0]
	return o
}

func TestEmptiedNodeJoinsTheClusterThatCallsIt(t *testing.T) {
	tier.Slow(t)
	t.Parallel()
	ca, options := newAuthority(t), joined(t, 3)
	var nodes []*Node
	for i := range options {
		options[i].Certs = given(t, ca)
		options[i].Join = nil
		if i > 0 { // The cluster grows from its first node.
			options[i].Join = []string{options[0].Peer}
		}
		nodes = append(nodes, start(t, options[i]))
	}
	rootCerts := filepath.Join(ca.Path, certs.Root)
	put(t, connectAs(t, rootCerts, nodes[0]), "balance", "100")
	poll.True(t, "three voters in both ranges", func() bool {
		for _, n := range nodes {
			if memberOf(n) == nil || len(memberOf(n).store.Replicas()) < 2 {
				return false
			}
			for _, v := range memberOf(n).store.Replicas() {
				voters := 0
				for _, r := range v.Descriptor.Replicas {
					if r.Role == base.RoleVoter {
						voters++
					}
				}
				if voters < 3 {
					return false
				}
			}
		}
		return true
	})
	stop(nodes[0])

	o := options[0]
	o.DataDir, o.ListensFirst = t.TempDir(), true
	emptied := start(t, o)
	poll.True(t, "the node to serve", func() bool { return memberOf(emptied) != nil })
	if id := emptied.self.Identity(); id.Bootstrap.Cluster != nodes[1].self.Identity().Bootstrap.Cluster {
		t.Fatalf("the node has formed cluster %s", id.Bootstrap.Cluster)
	}
	wantValue(t, connectAs(t, rootCerts, emptied), "balance", "100")
}

// A new node that names this one in --join is no reason to wait, because it has no cluster.
func TestListeningNodeFormsClusterAndServesEarlyRequests(t *testing.T) {
	t.Parallel()
	o := listening(t)
	first := start(t, o)
	c, err := client.Open(t.Context(), client.Options{Endpoints: []string{first.Address()}, RetryFor: -1,
		ConnectFor: time.Minute, Timeout: time.Minute})
	if err != nil {
		t.Fatal(err)
	}
	defer c.Close()
	overGRPC := make(chan error, 1)
	go func() {
		_, err := c.Access.WhoAmI(t.Context())
		overGRPC <- err
	}()
	joiner := testOptions(t.TempDir())
	joiner.Join = []string{o.Peer}
	second := start(t, joiner)
	if code, body, err := ask(t.Context(), first, "PUT", "/v1/kv/default/k"); code != http.StatusNoContent {
		t.Errorf("an early request over HTTP got %d %s %v", code, body, err)
	}
	if err := <-overGRPC; err != nil {
		t.Errorf("an early request over gRPC got %v", err)
	}
	poll.True(t, "the second node to join", func() bool { return memberOf(second) != nil })
}

func TestListeningNodeFormsNoClusterIfItCannotIdentifyItsCaller(t *testing.T) {
	t.Parallel()
	newCerts := func() string { return given(t, newAuthority(t)) }
	listeners := make(map[string]*Node)
	for name, x := range map[string]struct{ own, callers string }{
		"another CA":               {newCerts(), newCerts()},
		"only the caller has TLS":  {"", newCerts()},
		"only the node itself has": {newCerts(), ""},
	} {
		o, caller := listening(t), testOptions(t.TempDir())
		o.Certs, caller.Certs, caller.Join = x.own, x.callers, []string{o.Peer}
		start(t, caller)
		listeners[name] = start(t, o)
	}
	for name, n := range listeners {
		select {
		case err := <-n.Failed():
			if f := wantFault(t, err, fault.Invalid); !strings.Contains(f.Remedy, "ca.crt") {
				t.Errorf("%s: %v: %s", name, f, f.Remedy)
			}
		case <-n.self.Joined():
			t.Errorf("%s: the node has formed or joined a cluster", name)
		}
	}
}

func TestNodeForRestoreDoesNotListen(t *testing.T) {
	t.Parallel()
	o := listening(t)
	o.ForRestore = true
	if memberOf(start(t, o)) == nil {
		t.Error("the node has not formed a cluster at once")
	}
}

func TestNodeThatStopsWhileListeningFormsNoCluster(t *testing.T) {
	t.Parallel()
	n := start(t, listening(t))
	stop(n)
	if n.self.Identity() != nil {
		t.Error("the node has formed a cluster")
	}
}
