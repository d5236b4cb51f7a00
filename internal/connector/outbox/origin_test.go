package outbox

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/core/history"
	"github.com/almanacdb/almanac/internal/test/poll"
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

func TestRelayKeepsItsRowsUntilTheClusterIsFinalized(t *testing.T) {
	f := newFixture(t)
	var finalized atomic.Bool
	unfinalized := grpc.WithChainUnaryInterceptor(func(
		ctx context.Context, method string, request, reply any, conn *grpc.ClientConn, invoke grpc.UnaryInvoker,
		o ...grpc.CallOption,
	) error {
		if r, ok := reply.(*almanacv1.LevelResponse); ok && !finalized.Load() {
			r.Level = 8
			return nil
		}
		return invoke(ctx, method, request, reply, conn, o...)
	})
	c, err := client.Open(f.ctx,
		client.Options{Endpoints: []string{f.node.Endpoint()}, DialOptions: []grpc.DialOption{unfinalized}})
	check(t, err)
	t.Cleanup(func() { _ = c.Close() })
	f.exec(`SELECT almanac.publish('jobs', 'job', 'a', 'k')`)
	f.relay = f.newRelay(c)
	if _, _, err := f.relay.relayBatch(f.ctx, "jobs", 1); client.ReasonOf(err) != client.ReasonUnimplemented {
		t.Errorf("below level 9, the relay reports %v", err)
	}
	finalized.Store(true)
	f.drain("jobs")
	f.wantPayloads("jobs", "job")
}
