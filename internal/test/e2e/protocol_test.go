//go:build e2e

package e2e

import (
	"context"
	"flag"
	"fmt"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc/metadata"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/proctest"
	"github.com/almanacdb/almanac/internal/test/tier"
)

var changes = flag.Int("changes", 4,
	"how many times TestProtocolSwitchUnderLoad changes the protocol while all nodes run; even")

// counters are keys that clients count up, each its own. Every read must return the last value that
// was written.
type counters struct {
	clients sync.WaitGroup
	written atomic.Int64
	longest atomic.Int64 // that a request took, in ns
	mu      sync.Mutex
	errs    []string
}

func (c *counters) count(ctx context.Context, kv proctest.Store, key string) {
	defer c.clients.Done()
	for n := 1; ctx.Err() == nil; n++ {
		request, cancel := context.WithTimeout(context.WithoutCancel(ctx), time.Minute)
		began := time.Now()
		err := kv.Put(request, key, strconv.Itoa(n))
		c.took(time.Since(began))
		var got string
		if err == nil {
			began = time.Now()
			got, _, err = kv.Get(request, key)
			c.took(time.Since(began))
		}
		cancel()
		if err != nil || got != strconv.Itoa(n) {
			c.mu.Lock()
			c.errs = append(c.errs, fmt.Sprintf("%s=%d: %q, %v", key, n, got, err))
			c.mu.Unlock()
			return
		}
		c.written.Add(1)
		proctest.Pause(ctx, 5*time.Millisecond)
	}
}

func (c *counters) took(d time.Duration) {
	for was := c.longest.Load(); int64(d) > was && !c.longest.CompareAndSwap(was, int64(d)); {
		was = c.longest.Load()
	}
}

// TestProtocolSwitchUnderLoad switches a keyspace and a topic from Raft to chain replication and
// back, while clients of both APIs and two consumer groups use them. During one switch, a node is
// killed. No request may fail, no write may be lost, and every event must be delivered.
func TestProtocolSwitchUnderLoad(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	c := start(t, 3)
	if a := c.cli("keyspace", "create", "k", "--ranges", "3"); a.code != 0 {
		t.Fatal(a.err)
	}
	if _, err := c.Client.Events.CreateTopic(poll.Context(t, 20*time.Second), eventTopic,
		client.TopicOptions{IfNotExists: true, Partitions: 6}); err != nil {
		t.Fatal(err)
	}
	running, stop := context.WithCancel(t.Context())
	defer stop()
	calm, disturb := context.WithCancel(metadata.AppendToOutgoingContext(running, "almanac-keyspace", "k"))
	defer disturb()
	memberCtx, leave := context.WithCancel(t.Context())
	defer leave()
	keys, events, others := &counters{}, newEventLoad(c), newEventLoad(c)
	others.group = "others"
	members := []<-chan error{events.join(memberCtx, 2), others.join(memberCtx, 1)}
	etcd := proctest.Etcd{KV: proctest.NewEtcdClient(t, strings.Split(c.Endpoints(), ",")...)}
	for i := range 8 {
		keys.clients.Add(1)
		if key := fmt.Sprintf("%c%d", 0x20*(i%8)+1, i); i%2 == 0 {
			go keys.count(running, proctest.Almanac{KV: c.Client.WithKeyspace("k")}, key)
		} else {
			go keys.count(calm, etcd, key) // etcd's client repeats no write whose node dies
		}
	}
	keys.clients.Go(func() {
		events.keepPublishing(running, 0)
	})
	change := func(to string, flags ...string) {
		t.Helper()
		for _, args := range [][]string{{"keyspace", "alter", "k"}, {"topic", "alter", eventTopic}} {
			if a := c.cli(append(append(args, "--protocol", to), flags...)...); a.code != 0 ||
				!strings.Contains(a.out, to) {
				t.Fatalf("%v: %s%s", args, a.out, a.err)
			}
		}
	}
	for i := range *changes {
		change([]string{"chain", "raft"}[i%2])
		c.delivers(events, 20)
	}
	t.Logf("%d changes; the longest request took %v",
		*changes, time.Duration(keys.longest.Load()).Round(time.Millisecond))
	disturb()
	change("chain", "--no-wait")
	c.Kill(c.Nodes[2], "while ranges change their protocol")
	c.delivers(events, 50)
	c.Restart(c.Nodes[2])
	c.Healthy(3)
	change("chain")
	change("raft")
	c.whole("k", eventTopic)
	stop()
	keys.clients.Wait()
	for _, err := range keys.errs {
		t.Error(err)
	}
	t.Logf("%d writes and as many reads", keys.written.Load())
	others.published, others.once = events.published, events.once
	poll.Until(t, 30*time.Second, "every acknowledged event", events.missing)
	poll.Until(t, 30*time.Second, "every acknowledged event in the other group", others.missing)
	leave()
	for _, ended := range members {
		for err := range ended {
			if err != nil {
				t.Error(err)
			}
		}
	}
	events.judge(t)
	events.settled(t)
}
