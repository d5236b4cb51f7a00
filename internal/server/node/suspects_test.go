package node

import (
	"context"
	"fmt"
	"os"
	"os/exec"
	"sync"
	"testing"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/test/poll"
)

// The poison job ends its process at once, before the client would report that it has taken it.
func TestWorkDeadLettersOnlyTheJobThatCrashes(t *testing.T) {
	const addressVariable = "CRASHING_WORKER_ENDPOINT"
	if address := os.Getenv(addressVariable); address != "" {
		runCrashingWorker(t, address)
	}
	t.Parallel()
	p := startPolled(t, 0, 0, &almanacv1.GroupPolicy{MaxDeliveries: new(uint32(8)), MaxAttempts: new(uint32(8))})
	p.check(p.Groups.Alter(p.ctx, &almanacv1.GroupsAlterRequest{
		Topic: "t", Group: "g", Policy: &almanacv1.GroupPolicy{AckDeadlineMs: new(int64(3000))},
	}))
	ids := []string{"a", "b", "poison", "c"}
	key := []byte("one partition")
	for _, id := range ids {
		p.check(p.Events.Publish(p.ctx, "t", client.NewEvent{MessageID: id, OrderingKey: key}))
	}

	ctx, cancel := context.WithCancel(p.ctx)
	var supervisor sync.WaitGroup
	defer supervisor.Wait()
	defer cancel()
	supervisor.Go(func() {
		for ctx.Err() == nil {
			worker := exec.CommandContext(ctx, os.Args[0], "-test.run=^"+t.Name()+"$")
			worker.Env = append(os.Environ(), addressVariable+"="+p.node.Address())
			_ = worker.Run() // It always crashes or is killed.
		}
	})
	poll.Until(t, 2*time.Minute, "the end of all jobs", func(ctx context.Context) error {
		r, err := p.Groups.Describe(ctx, "t", "g")
		for _, partition := range r.GetPartitions() {
			if partition.GetLag() > 0 {
				return fmt.Errorf("a partition is %v", partition)
			}
		}
		return err
	})
	p.wantJobs(&almanacv1.JobsListRequest{State: almanacv1.JobState_JOB_STATE_DEAD},
		[]*almanacv1.Delivery{{MessageId: "poison"}})
}

func runCrashingWorker(t *testing.T, address string) {
	ctx := poll.Context(t, 2*time.Minute)
	c, err := client.Open(ctx, client.Options{Endpoints: []string{address}})
	if err != nil {
		t.Fatal(err)
	}
	o := client.WorkOptions{SubscribeOptions: client.SubscribeOptions{Topic: "t", Group: "g"}, Concurrency: 4}
	t.Fatal(c.Events.Work(ctx, o, func(_ context.Context, e *client.Event) error {
		if e.MessageID == "poison" {
			os.Exit(1)
		}
		<-time.After(300 * time.Millisecond) // the job's work
		return nil
	}))
}
