package almanactest_test

import (
	"context"
	"errors"
	"testing"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/test/poll"
)

func TestServeRemovesOnlyTheOldDeadRetention(t *testing.T) {
	k := startTasks(t)
	for _, c := range []struct{ stored, stated, want time.Duration }{
		{stored: 30 * day},
		{stored: 30 * day, stated: 30 * day, want: 30 * day},
		{stored: 14 * day, want: 14 * day},
	} {
		q := client.NewQueue("mail", client.QueueOptions{DeadRetention: c.stated})
		task := client.NewTask[int, int](q, "zero", client.TaskOptions{})
		h := k.enqueue(task, 0)
		must(k.c.Groups.Alter(k.ctx, &almanacv1.GroupsAlterRequest{
			Topic: "mail", Group: client.QueueGroup,
			Policy: &almanacv1.GroupPolicy{DeadRetentionMs: new(c.stored.Milliseconds())},
		}))(t)
		stop := k.serve(task.Handler(zero))
		k.wantResult(h, 0)
		stop()
		equal(t, k.policy().GetDeadRetentionMs(), c.want.Milliseconds())
	}
}

// asCronRun gives a job the header of a cron rule's runs.
var asCronRun = client.EnqueueOptions{Headers: []client.Header{{Name: "task-cron", Value: []byte("1")}}}

func TestServeFailsRunOfUnstatedRuleUntilAWorkerStatesIt(t *testing.T) {
	k := startTasks(t)
	const cron = "0 0 1 1 *"
	older := client.NewTask[int, int](mail, "purge", client.TaskOptions{Attempts: 1})
	newer := client.NewTask[int, int](mail, "purge", client.TaskOptions{Attempts: 1, Cron: cron})
	stop := k.serve(older.Handler(zero))
	k.wantResult(k.enqueue(older, 1), 0)
	run := k.enqueue(older.Using(asCronRun), 1)
	poll.True(t, "a failure", func() bool { return must(run.Describe(k.ctx))(t).Failures > 0 })
	stop()
	wantError(t, errors.New(must(run.Describe(k.ctx))(t).Error), "Client.PruneCron")

	k.serve(newer.Handler(func(context.Context, int) (int, error) { return 17, nil }))
	k.Advance(time.Minute)
	k.wantResult(run, 17)
}

func TestServeRunsSchedulesOfAnOperator(t *testing.T) {
	k := startTasks(t)
	k.enqueue(double, 0)
	must(k.c.Schedules.Put(k.ctx, "mail", "task.manual", client.ScheduleDefinition{
		Cron: "@daily", Payload: []byte(`{"args":[1]}`), Headers: []client.Header{{Name: "task", Value: []byte("manual")}},
	}))(t)
	ran := make(chan bool, 9)
	manual := client.NewTask[int, int](mail, "manual", client.TaskOptions{})
	k.serve(doubler, manual.Handler(func(context.Context, int) (int, error) {
		ran <- true
		return 0, nil
	}))
	k.Advance(day)
	poll.True(t, "a run", func() bool { return len(ran) > 0 })
}

func TestStartedRunOutlivesItsCronRule(t *testing.T) {
	k := startTasks(t)
	sleep := func(flow *client.Flow, n int) (int, error) { return n, flow.Sleep("rest", time.Hour) }
	older := client.NewWorkflow[int, int](mail, "report", client.TaskOptions{Cron: "0 0 1 1 *"})
	newer := client.NewWorkflow[int, int](mail, "report", client.TaskOptions{})
	stop := k.serve(older.Handler(sleep))
	run := must(older.Using(asCronRun).Enqueue(k.ctx, k.c, 17))(t)
	k.awaitSnooze(run)
	stop()
	k.serve(newer.Handler(sleep))
	k.Advance(2 * time.Hour)
	k.wantResult(run, 17)
	must(k.c.Schedules.Get(k.ctx, "mail", "task.report"))(t)
}

func (k *tasks) awaitSnooze(h client.Handle[int]) {
	poll.True(k.t, "a snooze", func() bool {
		return must(h.Describe(k.ctx))(k.t).Status == almanacv1.JobStatus_JOB_STATUS_SNOOZED
	})
}

func TestParentFindsChildrenAfterItsCodeNamesAnotherQueue(t *testing.T) {
	childIn := func(queue string) client.Task[int, int] {
		return client.NewTask[int, int](client.NewQueue(queue, client.QueueOptions{}), "child", client.TaskOptions{})
	}
	returning := func(queue string, n int) client.TaskHandler {
		return childIn(queue).Handler(func(context.Context, int) (int, error) { return n, nil })
	}
	parent := client.NewWorkflow[int, int](mail, "parent", client.TaskOptions{Attempts: 1})
	parentOf := func(queue string) client.TaskHandler {
		return parent.Handler(func(flow *client.Flow, _ int) (int, error) {
			results, err := childIn(queue).RunChildren(flow, "all", []int{0})
			if err != nil {
				return 0, err
			}
			return results[0].Value, results[0].Err
		})
	}
	for name, then := range map[string]func(k *tasks, h client.Handle[int], childID string){
		"that queue does not exist": func(k *tasks, h client.Handle[int], _ string) {
			k.serve(returning("old", 1), parentOf("wide"))
			k.wantResult(h, 1)
		},
		"both queues are served": func(k *tasks, h client.Handle[int], _ string) {
			k.serve(returning("old", 1), returning("wide", 2), parentOf("wide"))
			k.wantResult(h, 1)
		},
		"a restore has copied the child": func(k *tasks, h client.Handle[int], childID string) {
			k.enqueue(childIn("wide").Using(client.EnqueueOptions{ID: childID}), 0)
			k.serve(returning("old", 1), returning("wide", 2), parentOf("wide"))
			k.wantResult(h, 2)
		},
		"the parent is cancelled": func(k *tasks, h client.Handle[int], childID string) {
			must(h.Cancel(k.ctx))(k.t)
			k.serve(returning("wide", 2), parentOf("wide"))
			wantJobError(k.t, errorOf(h.Result(k.ctx)), cancelled)
			child := must(client.ParseHandle[int](k.c, "old/"+childID))(k.t)
			wantJobError(k.t, errorOf(child.Result(k.ctx)), cancelled)
		},
	} {
		t.Run(name, func(t *testing.T) {
			k := startTasks(t)
			stop := k.serve(parentOf("old"))
			h := must(parent.Enqueue(k.ctx, k.c, 0))(t)
			k.awaitSnooze(h)
			stop()
			for child, err := range k.c.Events.List(k.ctx, "old", client.EventFilter{All: true}, 1) {
				equal(t, err, nil)
				then(k, h, child.MessageID)
			}
		})
	}
}
