package node

import (
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"sync"
	"testing"
	"time"
	"weak"

	"go.uber.org/goleak"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/cluster/store"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/harness/localcluster"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/test/leaktest"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// TestMain checks that the tests' nodes leave no goroutine behind.
func TestMain(m *testing.M) {
	tier.MostlyWaiting()
	tier.ClearEnvironment()
	leaktest.Main(m, goleak.IgnoreAnyFunction(
		"github.com/cockroachdb/pebble/v2/vfs.(*diskHealthCheckingFS).startTickerLocked.func1"))
}

// testOptions are of a quick node of its own on free ports.
func testOptions(dir string) Options {
	return Options{
		DataDir: dir, Listen: "127.0.0.1:0", Peer: "127.0.0.1:0", HTTP: "127.0.0.1:0",
		Memory: 128 << 20, Tick: 20 * time.Millisecond, TimerResolution: time.Millisecond,
	}
}

// freeAddresses returns addresses that nothing listens on.
func freeAddresses(t *testing.T, n int) []string {
	t.Helper()
	ports, err := localcluster.FreePorts(n)
	if err != nil {
		t.Fatal(err)
	}
	var list []string
	for _, p := range ports {
		list = append(list, fmt.Sprintf("127.0.0.1:%d", p))
	}
	slices.Sort(list)
	return list
}

// start starts a node, which stops at the end of the test. If the node forms a new cluster alone,
// start also waits for the feature level.
func start(t *testing.T, o Options) *Node {
	t.Helper()
	files, _ := os.ReadDir(o.DataDir)
	n, err := Start(o)
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { stop(n) })
	if len(files) == 0 && len(o.Join) == 0 && memberOf(n) != nil {
		awaitLevel(t, n)
	}
	return n
}

// awaitLevel waits until a node uses all features of this version. A new cluster accepts puts a
// moment earlier, and meanwhile rejects watches, key leases and other newer requests.
func awaitLevel(t *testing.T, n *Node) {
	t.Helper()
	poll.True(t, "the feature level", func() bool { return memberOf(n).store.Level() == command.Level })
}

// stopped holds the nodes that stop must skip. Its pointers are weak, so that the nodes of finished
// tests do not burden the garbage collector.
var stopped sync.Map

// markStopped records that the test stops a node by other means than stop.
func markStopped(n *Node) { stopped.Store(weak.Make(n), true) }

// stop stops a node once.
func stop(n *Node) {
	if _, again := stopped.LoadOrStore(weak.Make(n), true); again {
		return
	}
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	n.Stop(ctx)
}

// memberOf returns what a node runs as a member; nil before it is one.
func memberOf(n *Node) *member {
	n.mu.Lock()
	defer n.mu.Unlock()
	return n.member
}

// countElections returns a function that counts the terms that the selected ranges begin from now on.
func countElections(nodes []*Node, selected func(*base.RangeDescriptor) bool) func() uint64 {
	var stores []*store.Store
	for _, n := range nodes {
		stores = append(stores, memberOf(n).store)
	}
	terms := make(map[base.RangeID]uint64)
	count := func() (sum uint64) {
		for _, s := range stores {
			for _, v := range s.Replicas() {
				if d := v.Descriptor; selected(d) {
					terms[d.Range] = max(terms[d.Range], v.Term)
				}
			}
		}
		for _, term := range terms {
			sum += term
		}
		return sum
	}
	before := count()
	return func() uint64 { return count() - before }
}

// joined returns the options of nodes that name each other; the first decides.
func joined(t *testing.T, n int) []Options {
	t.Helper()
	peers := freeAddresses(t, n)
	list := make([]Options, n)
	for i := range list {
		list[i] = testOptions(t.TempDir())
		list[i].Tick = 100 * time.Millisecond // the default; a shorter tick causes elections on a busy machine
		list[i].Peer, list[i].Join = peers[i], peers
	}
	return list
}

func connect(t *testing.T, nodes ...*Node) *client.Client {
	t.Helper()
	var o client.Options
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

func put(t *testing.T, c *client.Client, key, value string) {
	t.Helper()
	// The outcome of a write may be unknown, after the death of a node or on a slow machine. It can
	// be repeated.
	poll.Until(t, 20*time.Second, "put "+key, func(ctx context.Context) error {
		_, err := c.KV.Put(ctx, []byte(key), []byte(value))
		return err
	})
}

func wantValue(t *testing.T, c *client.Client, key, value string) {
	t.Helper()
	kv, err := c.KV.Get(poll.Context(t, 20*time.Second), []byte(key))
	if err != nil || kv == nil || string(kv.Value) != value {
		t.Fatalf("get %s: %v %v, want %q", key, kv, err, value)
	}
}

// wantFault checks an error's kind, and that it comes with a remedy.
func wantFault(t *testing.T, err error, kind fault.Kind) *fault.Error {
	t.Helper()
	var f *fault.Error
	if !errors.As(err, &f) || f.Kind != kind {
		t.Fatalf("error %v, want one of kind %s", err, kind)
	}
	if f.Remedy == "" {
		t.Errorf("%v comes without a remedy", err)
	}
	return f
}

// chained starts three nodes that keep the keyspace k in a chain, and returns a client of theirs.
func chained(t *testing.T, adjust ...func(*Options)) ([]*Node, *client.Client) {
	t.Helper()
	options := joined(t, 3)
	for i := range options {
		for _, f := range adjust {
			f(&options[i])
		}
	}
	nodes := startAll(t, options)
	if _, _, err := nodes[0].bootstrapper.Init(poll.Context(t, 20*time.Second), 0); err != nil {
		t.Fatal(err)
	}
	members(t, nodes)
	c := connect(t, nodes...)
	poll.Until(t, 20*time.Second, "the keyspace k", func(ctx context.Context) error {
		_, err := c.Keyspaces.Create(ctx,
			&almanacv1.KeyspacesCreateRequest{Name: "k", Protocol: "chain", IfNotExists: true})
		return err
	})
	return nodes, c
}
