package node

import (
	"context"
	"fmt"
	"strconv"
	"testing"
	"time"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/test/poll"
)

// Nodes with leases disabled serve all requests, but contact other replicas first.
func TestNodesWithoutLeases(t *testing.T) {
	t.Parallel()
	nodes, c := chained(t, func(o *Options) { o.Leases = LeasesForNone })
	put(t, c, "a", "1")
	wantValue(t, c, "a", "1")
	k := c.WithKeyspace("k")
	poll.Until(t, 20*time.Second, "three replicas that serve", func(context.Context) error {
		if n := shown(t, nodes, `almanac_chain_replicas{role="serving"}`); n != 3 {
			return fmt.Errorf("%v do", n)
		}
		return nil
	})
	if _, err := k.Put(poll.Context(t, 20*time.Second), []byte("a"), []byte("2")); err != nil {
		t.Fatal(err)
	}
	for _, n := range nodes {
		var info client.ReadInfo
		from := client.ReadFrom(client.ReadSource(memberOf(n).store.Node()))
		if kv, err := k.Get(poll.Context(t, 20*time.Second), []byte("a"), from, client.Explain(&info)); err != nil ||
			string(kv.Value) != "2" || info.Path != "tail" {
			t.Errorf("read %v, %v, %+v", kv, err, info)
		}
	}
	if lease := shown(t, nodes, "almanac_chain_lease_seconds"); lease != 0 {
		t.Errorf("a node has a lease for %v s", lease)
	}
	if _, err := c.Events.CreateTopic(poll.Context(t, 20*time.Second), "t",
		client.TopicOptions{IfNotExists: true, Partitions: 1}); err != nil {
		t.Fatal(err)
	}
	s, err := c.Events.Subscribe(poll.Context(t, 20*time.Second), client.SubscribeOptions{Topic: "t", Group: "g"})
	if err != nil {
		t.Fatal(err)
	}
	if _, err := c.Events.Publish(poll.Context(t, 20*time.Second), "t",
		client.NewEvent{Due: time.Now().Add(100 * time.Millisecond)}); err != nil {
		t.Fatal(err)
	}
	if events, err := s.NextBatch(poll.Context(t, 20*time.Second), 1); err != nil || len(events) != 1 ||
		events[0].Lateness() < 0 {
		t.Errorf("got %v, %v", events, err)
	}
}

func FuzzParseLeases(f *testing.F) {
	for _, seed := range []string{"chains", "true", "0", "raft"} {
		f.Add(seed)
	}
	f.Fuzz(func(t *testing.T, text string) {
		// A boolean keeps the meaning that it had when the flag took nothing else.
		leases, err := ParseLeases(text)
		if all, notBool := strconv.ParseBool(text); notBool == nil && (err != nil || all != (leases == LeasesForAll)) {
			t.Errorf("%q gave %d, %v", text, leases, err)
		}
	})
}
