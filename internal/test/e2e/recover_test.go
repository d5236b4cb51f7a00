//go:build e2e

package e2e

import (
	"context"
	"fmt"
	"iter"
	"slices"
	"strings"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc/metadata"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/harness/localcluster"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// TestChainRecover loses the only node that has the latest writes of a chain. An operator recovers
// the chain without those writes. When the node returns, its replica is an orphan, which serves
// nothing until the operator discards it.
func TestChainRecover(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	c := start(t, 3)
	ok := func(args ...string) string {
		t.Helper()
		a := c.cli(args...)
		if a.code != 0 {
			t.Fatalf("%v: %s%s", args, a.out, a.err)
		}
		return strings.TrimSpace(a.out)
	}
	ctx := poll.Context(t, 3*time.Minute)
	until := func(what string, is func(*almanacv1.Chain) bool) (chain *almanacv1.Chain) {
		t.Helper()
		poll.Until(t, 3*time.Minute, what, func(ctx context.Context) string {
			now, err := c.Client.Cluster.Chains(ctx, 0, "k", "")
			if err != nil || !is(now[0]) {
				return fmt.Sprint(now, err)
			}
			chain = now[0]
			return ""
		})
		return chain
	}
	nodes, err := c.Client.Cluster.Nodes(ctx)
	if err != nil {
		t.Fatal(err)
	}
	process := func(id uint64) *localcluster.Node {
		i := slices.IndexFunc(nodes, func(n *almanacv1.Node) bool { return n.GetNodeId() == id })
		return c.At(nodes[i].GetAddress())
	}
	ok("keyspace", "create", "k", "--protocol", "chain", "--replicas", "2")
	ok("cluster", "split", "m", "--keyspace", "k")
	ok("kv", "put", "a", "old", "--keyspace", "k")
	first := until("chain", func(x *almanacv1.Chain) bool { return x.State == "serving" })
	id, head, tail := fmt.Sprint(first.RangeId), process(first.Head), process(first.Tail)
	recover := []string{"cluster", "chain", "recover", id, "--from", fmt.Sprint(first.Tail)}
	if a := c.cli(append(recover, "--accept-data-loss")...); a.code != 1 || !strings.Contains(a.err, "has all data") {
		t.Errorf("while all is well: %d, %s", a.code, a.err)
	}
	other := slices.IndexFunc(nodes, func(n *almanacv1.Node) bool {
		return n.NodeId != first.Head && n.NodeId != first.Tail
	})
	// The second range loses nothing. Leases with small IDs are in the first.
	chains, err := c.Client.Cluster.Chains(ctx, 0, "k", "")
	if err != nil {
		t.Fatal(err)
	}
	ok("cluster", "chain", "add", fmt.Sprint(chains[1].RangeId), fmt.Sprint(nodes[other].NodeId))
	conn := c.NewClient(client.Options{Endpoints: []string{nodes[other].Address}}).Conn()
	inKeyspace, leases := metadata.AppendToOutgoingContext(ctx, "almanac-keyspace", "k"), pb.NewLeaseClient(conn)
	must := func(_ any, err error) {
		if t.Helper(); err != nil {
			t.Fatal(err)
		}
	}
	attach := func(key string, id int64) {
		must(pb.NewKVClient(conn).Put(inKeyspace, &pb.PutRequest{Key: []byte(key), Value: []byte("v"), Lease: id}))
	}
	must(leases.LeaseGrant(inKeyspace, &pb.LeaseGrantRequest{ID: 1, TTL: 600}))
	attach("listed", 1)
	c.Kill(tail, "the chain goes on without it")
	watcher := c.NewClient(client.Options{Endpoints: []string{nodes[other].Address}}).WithKeyspace("k")
	old, err := watcher.Get(ctx, []byte("a"))
	if err != nil {
		t.Fatal(err)
	}
	nextChange, stopWatch := iter.Pull2(watcher.Watch(ctx, client.Key([]byte("a")),
		client.WatchOptions{FromRevision: old.ModRevision + 1}))
	defer stopWatch()
	ok("kv", "put", "a", "new", "--keyspace", "k")
	if change, err, _ := nextChange(); err != nil {
		t.Fatal(change, err)
	}
	must(leases.LeaseGrant(inKeyspace, &pb.LeaseGrantRequest{ID: 2, TTL: 600}))
	attach("unlisted", 1)
	attach("without a lease", 2)
	c.Kill(head, "it alone has the last write")
	c.Restart(tail)
	waits := until("chain that waits", func(x *almanacv1.Chain) bool {
		return x.State == "unavailable" && strings.Contains(x.WaitingFor, "recover")
	})
	if !strings.Contains(waits.WaitingFor, strings.Join(recover, " ")) {
		t.Errorf("it waits for %q", waits.WaitingFor)
	}
	if a := c.cli("cluster", "status"); !strings.Contains(a.out,
		"range "+id+" waits for the only nodes that have all the data") {
		t.Errorf("the status is %s%s", a.out, a.err)
	}
	if a := c.cli(recover...); a.code != 1 || !strings.Contains(a.err, "all writes up to revision") ||
		!strings.Contains(a.err, "--accept-data-loss") {
		t.Errorf("without consent: %d, %s", a.code, a.err)
	}
	t.Log(ok(append(recover, "--accept-data-loss")...))
	if v := ok("kv", "get", "a", "--value-only", "--keyspace", "k"); v != "old" {
		t.Errorf("the chain has %q", v)
	}
	ok("kv", "put", "a", "newer", "--keyspace", "k")
	if change, err, _ := nextChange(); client.ReasonOf(err) != client.ReasonCompacted {
		t.Errorf("the watch that delivered the lost write continued with %v, %v", change, err)
	}
	if out := ok("etcd", "repair-leases", "--keyspace", "k"); !strings.Contains(out, "deleted: 1, attached: 1") {
		t.Error(out)
	}
	if v := ok("kv", "get", "unlisted", "--value-only", "--keyspace", "k"); v != "v" {
		t.Errorf("the attached key has the value %q", v)
	}
	must(leases.LeaseRevoke(inKeyspace, &pb.LeaseRevokeRequest{ID: 1}))
	left, err := pb.NewKVClient(conn).Range(inKeyspace, &pb.RangeRequest{Key: []byte("b"), RangeEnd: []byte{0}})
	if err != nil || len(left.Kvs) > 0 {
		t.Errorf("keys outlive their leases: %v, %v", left, err)
	}

	c.Restart(head)
	c.Healthy(3)
	until("orphan", func(x *almanacv1.Chain) bool {
		return len(x.Members) > 1 && x.Members[len(x.Members)-1].Role == "orphan"
	})
	there := c.NewClient(client.Options{Endpoints: []string{head.Address}}).WithKeyspace("k")
	for what, how := range map[string][]client.ReadOption{"newest": nil, "local": {client.Local()}} {
		v, err := there.Get(ctx, []byte("a"), how...)
		if err != nil || string(v.Value) != "newer" {
			t.Errorf("the %s version at the node of the orphan is %v, %v", what, v, err)
		}
	}
	if a := c.cli("cluster", "status"); !strings.Contains(a.out, "range "+id+" has orphans") {
		t.Errorf("the status is %s%s", a.out, a.err)
	}
	discard := []string{"cluster", "chain", "discard", id, fmt.Sprint(first.Head)}
	if a := c.cli(discard...); a.code != 1 || !strings.Contains(a.err, "--accept-data-loss") {
		t.Errorf("without consent: %d, %s", a.code, a.err)
	}
	t.Log(ok(append(discard, "--accept-data-loss")...))
	until("chain without orphans", func(x *almanacv1.Chain) bool {
		return x.State == "serving" && len(x.Members) == 2 && x.Members[1].Role == "serving"
	})
}
