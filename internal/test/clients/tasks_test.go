//go:build e2e

package clients

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/test/proctest"
)

// newTaskRuns returns runs whose users may create their queues.
func newTaskRuns(t *testing.T, c *proctest.Cluster, ackDeadline time.Duration) []*run {
	runs := newRuns(t, c, ackDeadline)
	for _, r := range runs {
		r.grant("manage:" + r.Name)
	}
	return runs
}

// The worker of each language runs the jobs that the next language enqueues. The drivers of 0.5.0
// declare "sum" and "greet" as tasks instead of workflows, so they work only for each other.
func tasksCrossLanguages(t *testing.T, c *proctest.Cluster) {
	workers := newTaskRuns(t, c, time.Second)
	var producers []*run
	for i, worker := range workers {
		others := slices.Concat(workers[i+1:], workers[:i+1])
		next := others[slices.IndexFunc(others, func(r *run) bool { return r.isReleased() == worker.isReleased() })]
		producer := newRun(t, c, next.language)
		producer.Name, producer.User = worker.Name, worker.User
		producer.Password = worker.Password
		worker.start("serve")
		producer.start("enqueue")
		producers = append(producers, producer)
	}
	for _, r := range producers {
		r.awaitExit()
		handle := "handle " + r.Name + "/a%2Fb%20c"
		want := []string{
			handle + " false", handle + " true", "double 42", "all 2 4 6", "sum 12", "greet hello Ada", "fail dead",
			"cancel cancelled",
		}
		if got := r.lines("got"); !slices.Equal(got, want) {
			r.errorf("the producer in %s got %q, want %q", r.language, got, want)
		}
	}
	for _, r := range workers {
		r.awaitCronRule()
		r.stop()
		handle, err := client.ParseHandle[any](r.client, r.Name+"/fail")
		r.must(err)
		record, err := handle.Describe(r.context())
		r.must(err)
		if first, _, _ := strings.Cut(record.Error, "\n"); !strings.HasSuffix(first, `declined (in step "charge")`) {
			r.errorf("the stored error is %q", record.Error)
		}
	}
}

// A unique job keeps its ID until the worker has finished it.
func uniqueJobsReleaseTheirIDs(t *testing.T, c *proctest.Cluster) {
	for _, r := range newTaskRuns(t, c, time.Second) {
		double := client.NewTask[int, int](client.NewQueue(r.Name, client.QueueOptions{}), "double", client.TaskOptions{})
		unique := double.Using(client.EnqueueOptions{ID: "once", Unique: client.UniqueWhileUnfinished})
		enqueue := func(n int, wantDuplicate bool) client.Handle[int] {
			handle, err := unique.Enqueue(r.context(), r.client, n)
			r.must(err)
			if handle.Duplicate() != wantDuplicate {
				r.errorf("the job for %d is a duplicate: %t, want %t", n, handle.Duplicate(), wantDuplicate)
			}
			return handle
		}
		wantResult := func(handle client.Handle[int], want int) {
			got, err := handle.Result(r.context())
			if err != nil || got != want {
				r.errorf("the job returns %d, %v; want %d", got, err, want)
			}
		}
		enqueue(1, false)
		duplicate := enqueue(2, true)
		r.start("serve")
		wantResult(duplicate, 2)
		wantResult(enqueue(3, false), 6)
		r.stop()
	}
}

// awaitCronRule waits for the schedule of the program "serve".
func (r *run) awaitCronRule() {
	r.t.Helper()
	r.await("the cron rule", func() string {
		const want = "0 0 1 1 * Europe/Berlin true [{task tick} {task-cron 1}]"
		s, err := r.client.Schedules.Get(r.context(), r.Name, "task.tick")
		got := fmt.Sprintf("%s %s %t %s", s.Cron, s.TimeZone, s.NoOverlap, s.Headers)
		return unless(got == want, "it is %q (%v)", got, err)
	})
}

// Urgent jobs arrive while a job of the later queue occupies the only slot. They must all overtake
// that queue's backlog, which must still finish afterwards.
func firstQueueHasPriority(t *testing.T, c *proctest.Cluster) {
	const n = 5
	runs := newTaskRuns(t, c, time.Minute)
	for _, r := range runs {
		r.bypassProxies() // a dropped delivery would return only at its deadline
		low := r.Name + "-low"
		r.createTopic(low, time.Minute)
		r.grant("manage:"+low, "subscribe:"+low)
		r.enqueueNaps(low, "first", 1, 5*time.Second)
		r.start("priorities")
		r.awaitLines("start", 1)
		r.enqueueNaps(low, "low", n, 500*time.Millisecond)
		r.enqueueNaps(r.Name, "urgent", 2*n, 0)
	}
	for _, r := range runs {
		r.awaitLines("start", 1+3*n)
		r.stop()
		var order []string
		for _, id := range r.lines("start") {
			kind, _, _ := strings.Cut(id, "-")
			order = append(order, kind)
		}
		order = slices.Compact(order)
		overtook := slices.Equal(order, []string{"first", "urgent", "low"})
		if r.usesGRPC() {
			// Go chooses among the jobs that have reached it, so a slow node lets some others in.
			overtook = order[len(order)-1] == "low"
		}
		if !overtook {
			r.errorf("the jobs started in the order %q", r.lines("start"))
		}
	}
}

func (r *run) enqueueNaps(queue, kind string, n int, duration time.Duration) {
	r.t.Helper()
	var jobs []client.NewEvent
	for i := range n {
		jobs = append(jobs, client.NewEvent{
			MessageID: fmt.Sprint(kind, "-", i), Headers: []client.Header{{Name: "task", Value: []byte("nap")}},
			Payload: fmt.Appendf(nil, `{"args": [%d]}`, duration.Milliseconds()),
		})
	}
	_, err := r.client.Events.Publish(r.context(), queue, jobs...)
	r.must(err)
}

// The outage lasts for longer than any call of the workers may. Both kinds of worker must wait.
func workersWaitForTheCluster(t *testing.T, c *proctest.Cluster) {
	const timeout = 2 * time.Second
	servers := newTaskRuns(t, c, 5*time.Second)
	var workers []*run
	for _, r := range servers {
		double := client.NewTask[int, int](client.NewQueue(r.Name, client.QueueOptions{}), "double", client.TaskOptions{})
		_, err := double.Enqueue(r.context(), r.client, 1)
		r.must(err)
		worker := newRun(t, c, r.language)
		worker.Name += "-work"
		worker.createTopic(worker.Name, 5*time.Second)
		worker.createUser()
		worker.publishJobs(1, 0)
		workers = append(workers, worker)
	}
	all := slices.Concat(servers, workers)
	for _, r := range all {
		r.bypassProxies()
		r.TimeoutMS = timeout.Milliseconds()
	}
	c.KillAll()
	for i, r := range servers {
		workers[i].start("work")
		r.start("serve")
	}
	for _, r := range servers {
		r.awaitLines("serving", 1)
	}
	<-time.After(2 * timeout)
	if err := c.StartAll(); err != nil {
		t.Fatal(err)
	}
	c.AwaitListening(c.Nodes...)
	c.Healthy(len(c.Nodes))
	for _, r := range servers {
		r.awaitCronRule()
	}
	for _, r := range all {
		r.awaitAcks()
		r.stop()
	}
}
