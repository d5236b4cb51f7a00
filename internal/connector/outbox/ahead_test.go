package outbox

import (
	"context"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/server/node"
	"github.com/almanacdb/almanac/internal/test/poll"
)

func TestRelayKeepsDelaysWhileClusterIsAhead(t *testing.T) {
	f := newFixture(t)
	const day = 24 * time.Hour
	var ahead atomic.Int64
	ahead.Store(int64(40 * day))
	n, err := node.Start(node.Options{
		DataDir: t.TempDir(), Listen: "127.0.0.1:0", Peer: "127.0.0.1:0", HTTP: "127.0.0.1:0", Memory: 128 << 20,
		TimerResolution: time.Millisecond,
		Now:             func() time.Time { return time.Now().Add(time.Duration(ahead.Load())) },
	})
	check(t, err)
	t.Cleanup(func() { n.Stop(context.Background()) })
	f.client, err = client.Open(f.ctx, client.Options{Endpoints: []string{n.Address()}})
	check(t, err)
	t.Cleanup(func() { _ = f.client.Close() })
	f.relay = f.newRelay(f.client)
	f.createTopic("jobs", client.TopicOptions{Partitions: 1})
	// Until its first heartbeat, the node goes by its own clock. It could then reject due times, and
	// accept them again when it gets the median from before the correction.
	poll.True(t, "a heartbeat", func() bool {
		status, _ := f.client.Cluster.Status(f.ctx)
		return status.GetNodesAlive() == 1
	})
	ahead.Store(0)
	poll.True(t, "the oracle to notice the correction", func() bool {
		status, _ := f.client.Cluster.Status(f.ctx)
		return strings.Contains(strings.Join(status.GetProblems(), "\n"), "ahead of its clocks")
	})
	poll.True(t, "the node to reject due times", func() bool {
		_, err := f.client.Events.Reschedule(f.ctx, "jobs", client.EventRef{MessageID: "none"},
			client.NewEvent{Due: time.Now().Add(day)})
		return client.ReasonOf(err) == client.ReasonInvalid
	})

	f.exec(`SELECT almanac.publish('jobs', 'moved', id => 'a', delay => '1 day');
		SELECT almanac.publish('jobs', 'fixed', at => now() + '2 days');
		SELECT almanac.publish('jobs', 'now')`)
	f.drain("jobs")
	f.exec(`SELECT almanac.reschedule('jobs', id => 'a', delay => '3 days')`)
	f.drain("jobs")
	f.wantPayloads("jobs", "now", "fixed", "moved")
	for i, e := range f.events("jobs") {
		if got, want := time.Until(time.UnixMilli(e.Position.DueMS)).Round(day), []time.Duration{40, 42, 43}[i]*day; got != want {
			t.Errorf("the event %s is due in %v, want %v", e.Payload, got, want)
		}
	}
}
