package outbox

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/core/history"
	"github.com/almanacdb/almanac/internal/harness/localcluster"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/proctest"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// seeded returns the payloads of the events that have a seed. No response shows seeds, but a filter
// can match them.
func (f *fixture) seeded(topic, seed string) (payloads []string) {
	filter := client.EventFilter{All: true, Headers: []client.Header{{Name: history.HeaderSeed, Value: []byte(seed)}}}
	for e, err := range f.client.Events.List(f.ctx, topic, filter, 0) {
		check(f.t, err)
		payloads = append(payloads, string(e.Payload))
	}
	return payloads
}

func (f *fixture) wantSeeded(topic, seed string, want ...string) {
	f.t.Helper()
	if got := f.seeded(topic, seed); !slices.Equal(got, want) {
		f.t.Errorf("the events with the seed %q are %q, want %q", seed, got, want)
	}
}

func (f *fixture) rowIDs() []string {
	return f.column("SELECT row_id::text FROM almanac.outbox ORDER BY seq")
}

func TestRelayKeepsASeedOrAddsTheUUIDOfTheRow(t *testing.T) {
	f := newFixture(t)
	f.exec(`SELECT almanac.publish('jobs', 'new'); SELECT almanac.publish('jobs', 'replacement', 'a', replace => true);
		SELECT almanac.publish('jobs', 'own', headers => '{"almanac-seed": "step"}')`)
	ids := f.rowIDs()
	f.drain("jobs")
	f.wantSeeded("jobs", ids[0], "new")
	f.wantSeeded("jobs", ids[1], "replacement")
	f.wantSeeded("jobs", ids[2])
	f.wantSeeded("jobs", "step", "own")
}

func TestRelayOmitsASeedThatExceedsALimit(t *testing.T) {
	f := newFixture(t)
	f.createTopic("small", client.TopicOptions{MaxEventBytes: 8})
	f.exec(`SELECT almanac.publish('small', payload) FROM unnest(ARRAY['12345678', '123456789', '1']) payload;
		SELECT almanac.publish('jobs', 'full', headers => jsonb_object_agg(n, '')) FROM generate_series(1, 1024) n;
		SELECT almanac.publish('jobs', 'next')`)
	ids := f.rowIDs()
	f.drain("small")
	f.drain("jobs")
	f.await("SELECT convert_from(payload, 'UTF8') FROM almanac.outbox_failures", "123456789")
	if small, jobs := f.events("small"), f.events("jobs"); len(small) != 2 || len(jobs) != 2 {
		t.Errorf("the topics have %d and %d events", len(small), len(jobs))
	}
	f.wantSeeded("jobs", ids[3])
	f.wantSeeded("jobs", ids[4], "next")
}

func TestSignalCountsFromItsCall(t *testing.T) {
	f := newFixture(t)
	queue := client.NewQueue("orders", client.QueueOptions{})
	order := client.NewWorkflow[int, bool](queue, "order", client.TaskOptions{})
	handler := order.Handler(func(flow *client.Flow, _ int) (bool, error) {
		_, paid, err := client.Receive[any](flow, time.Hour, "paid")
		return paid, err
	})
	// serve runs a worker while a function runs.
	serve := func(during func()) {
		ctx, stop := context.WithCancel(f.ctx)
		done := make(chan error)
		go func() { done <- f.client.Serve(ctx, client.ServeOptions{}, handler) }()
		during()
		stop()
		if err := <-done; !errors.Is(err, context.Canceled) {
			check(t, err)
		}
	}
	handles := make(map[string]client.Handle[bool])
	serve(func() {
		for _, id := range []string{"in time", "late"} {
			h, err := order.Using(client.EnqueueOptions{ID: id}).Enqueue(f.ctx, f.client, 0)
			check(t, err)
			handles[id] = h
			poll.Until(t, time.Minute, "the workflow to wait", func(ctx context.Context) error {
				record, err := h.Describe(ctx)
				if err == nil && record.NextMs == 0 {
					return fmt.Errorf("it is %v", record)
				}
				return err
			})
		}
	})

	f.exec(`SELECT almanac.signal('orders', id, 'paid') FROM unnest(ARRAY['in time', 'late']) id;
		UPDATE almanac.outbox SET called_at = called_at + '90 minutes' WHERE id = 'late'`)
	f.node.Advance(2 * time.Hour)
	_, err := handles["in time"].SendSignal(f.ctx, "unrelated", nil) // It must not make the payment late.
	check(t, err)
	f.drain("orders")
	serve(func() {
		for id, h := range handles {
			paid, err := h.Result(f.ctx)
			if err != nil || paid != (id == "in time") {
				t.Errorf("the order %q has the result %v, %v", id, paid, err)
			}
		}
	})
}

func TestRelayAddsOnlyTheOriginThatAClusterSupports(t *testing.T) {
	tier.Long(t)
	for release, wantSeeds := range map[string]int{"df54e383": 0, "ff9d1a3f": 1} { // 0.2.0 and 0.3.0
		t.Run(release, func(t *testing.T) {
			f := newFixture(t)
			binary := proctest.BuildRelease(t, release)
			cluster := proctest.NewCluster(t, localcluster.Options{Binary: binary, Dir: t.TempDir(), Nodes: 1})
			cluster.Form()
			f.client = cluster.Client
			f.relay = f.newRelay(f.client)
			f.createTopic("jobs", client.TopicOptions{})
			f.exec(`SELECT almanac.publish('jobs', 'job', 'a', 'k'); SELECT almanac.signal('jobs', 'a', 'paid', '1', 'k')`)
			seed := f.rowIDs()[0]
			f.drain("jobs")
			f.wantSignals("jobs", "a", map[string]string{"paid": "1"})
			if got := f.seeded("jobs", seed); len(got) != wantSeeds {
				t.Errorf("the seeded events are %v", got)
			}
		})
	}
}
