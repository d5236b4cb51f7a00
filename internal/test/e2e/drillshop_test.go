//go:build e2e

package e2e

import (
	"context"
	"slices"
	"sync"
	"testing"
	"time"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/test/poll"
)

var (
	shopQueue    = client.NewQueue("shop", client.QueueOptions{})
	chargeTask   = client.NewTask[string, string](shopQueue, "charge", client.TaskOptions{})
	reportTask   = client.NewTask[any, any](shopQueue, "report", client.TaskOptions{Cron: "* * * * * *"})
	billWorkflow = client.NewWorkflow[string, string](shopQueue, "bill", client.TaskOptions{})
	customers    = []string{"customer 1", "customer 2", "customer 3"}
)

// slowJob is the argument of the job that runs from before the backup until after the restore.
const slowJob = "slow"

// drillShop is the application of the drill. It records the idempotency key of each run.
type drillShop struct {
	t      *testing.T
	client *client.Client
	// The drill closes these channels to let the jobs finish.
	backedUp, restored chan struct{}

	mu   sync.Mutex
	keys map[string][]string
}

func startShop(t *testing.T, c *client.Client) *drillShop {
	t.Helper()
	s := &drillShop{
		t: t, client: c, backedUp: make(chan struct{}), restored: make(chan struct{}), keys: make(map[string][]string),
	}
	s.startWorker(c)
	s.awaitRuns("cron")
	return s
}

// startWorker starts a worker that must keep running until the test ends.
func (s *drillShop) startWorker(c *client.Client) {
	var worker sync.WaitGroup
	s.t.Cleanup(worker.Wait)
	worker.Go(func() {
		err := c.Serve(s.t.Context(), client.ServeOptions{Concurrency: 8, StopTimeout: time.Second},
			chargeTask.Handler(s.charge), reportTask.Handler(s.report), billWorkflow.Handler(s.bill),
			orderWorkflow.Handler(s.order))
		if s.t.Context().Err() == nil {
			s.t.Errorf("a worker has stopped: %v", err)
		}
	})
}

func (s *drillShop) charge(ctx context.Context, name string) (string, error) {
	return client.Step(ctx, "pay", func(ctx context.Context) (string, error) { return s.callBank(ctx, name) })
}

// callBank stands for an external call, which lasts until the drill lets it finish.
func (s *drillShop) callBank(ctx context.Context, name string) (string, error) {
	s.record(ctx, name)
	proceed := s.backedUp
	if name == slowJob {
		proceed = s.restored
	}
	select {
	case <-proceed:
		return name, nil
	case <-ctx.Done():
		return "", ctx.Err()
	}
}

func (s *drillShop) report(ctx context.Context, _ any) (any, error) {
	s.record(ctx, "cron")
	return nil, nil
}

func (s *drillShop) bill(flow *client.Flow, name string) (string, error) {
	draft := func(ctx context.Context) (string, error) {
		s.record(ctx, "draft")
		return "", nil
	}
	if _, err := client.RunStep(flow, "draft", draft); err != nil {
		return "", err
	}
	approve := func(ctx context.Context) (string, error) { return s.callBank(ctx, "approve") }
	if _, err := client.RunStep(flow, "approve", approve); err != nil {
		return "", err
	}
	placeOrder := func(ctx context.Context) (string, error) {
		workflow := orderWorkflow.Using(client.EnqueueOptions{ID: billedOrder})
		_, err := workflow.Enqueue(ctx, s.client, drillOrder{ID: billedOrder})
		return "", err
	}
	if _, err := client.RunStep(flow, "order", placeOrder); err != nil {
		return "", err
	}
	_, err := chargeTask.RunChildren(flow, "charges", customers)
	return name, err
}

func (s *drillShop) record(ctx context.Context, name string) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.keys[name] = append(s.keys[name], client.IdempotencyKey(ctx))
}

func (s *drillShop) keysOf(name string) []string {
	s.mu.Lock()
	defer s.mu.Unlock()
	return slices.Clone(s.keys[name])
}

func (s *drillShop) enqueue(
	method func(context.Context, *client.Client, string) (client.Handle[string], error), name string,
) client.Handle[string] {
	s.t.Helper()
	handle, err := method(poll.Context(s.t, time.Minute), s.client, name)
	if err != nil {
		s.t.Fatalf("cannot enqueue %s: %v", name, err)
	}
	return handle
}

func (s *drillShop) awaitRuns(names ...string) {
	s.t.Helper()
	for _, name := range names {
		poll.True(s.t, "a run of "+name, func() bool { return len(s.keysOf(name)) > 0 })
	}
}

func (s *drillShop) awaitResults(handles ...client.Handle[string]) {
	s.t.Helper()
	for _, h := range handles {
		if _, err := h.Result(poll.Context(s.t, time.Minute)); err != nil {
			s.t.Fatalf("job %s: %v", h, err)
		}
	}
}
