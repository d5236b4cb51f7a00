package almanactest_test

import (
	"context"
	"errors"
	"testing"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
)

func TestDeadJobBlocksItsKeyUnlessItsHandlerGaveUp(t *testing.T) {
	queue := client.NewQueue("users", client.QueueOptions{Ordered: true, Attempts: 1})
	task := client.NewTask[bool, int](queue, "task", client.TaskOptions{})
	workflow := client.NewWorkflow[bool, int](queue, "workflow", client.TaskOptions{})
	outage := errors.New("the database is down")
	k := startTasks(t)
	k.serve(
		task.Handler(func(_ context.Context, givesUp bool) (int, error) {
			if givesUp {
				return 0, client.GiveUp(outage)
			}
			return 0, outage
		}),
		workflow.Handler(func(flow *client.Flow, givesUp bool) (int, error) {
			if givesUp {
				return 0, client.GiveUp(outage)
			}
			return client.RunStep(flow, "write", func(context.Context) (int, error) { return 0, outage })
		}),
	)
	blocks := map[string]bool{"task": true, "workflow": true, "task gives up": false, "workflow gives up": false}
	for _, h := range []client.Handle[int]{
		must(task.Using(client.EnqueueOptions{Key: "task"}).Enqueue(k.ctx, k.c, false))(t),
		must(task.Using(client.EnqueueOptions{Key: "task gives up"}).Enqueue(k.ctx, k.c, true))(t),
		must(workflow.Using(client.EnqueueOptions{Key: "workflow"}).Enqueue(k.ctx, k.c, false))(t),
		must(workflow.Using(client.EnqueueOptions{Key: "workflow gives up"}).Enqueue(k.ctx, k.c, true))(t),
	} {
		wantJobError(t, errorOf(h.Result(k.ctx)), almanacv1.JobStatus_JOB_STATUS_DEAD)
	}
	letters := 0
	for d, err := range k.c.DeadLetters.List(k.ctx, &almanacv1.DeadLetterSelection{Topic: "users", Group: "workers"}, 0) {
		if err != nil {
			t.Fatal(err)
		}
		letters++
		if key := string(d.Event.OrderingKey); d.BlocksKey != blocks[key] {
			t.Errorf("the dead job of %q blocks its key: %t", key, d.BlocksKey)
		}
	}
	equal(t, letters, len(blocks))
}
