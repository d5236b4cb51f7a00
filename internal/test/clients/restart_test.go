//go:build e2e

package clients

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"reflect"
	"slices"
	"sync"
	"testing"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/history"
	"github.com/almanacdb/almanac/internal/test/clients/program"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// runOf returns the number of a job's restarts, and the argument of the last one. It does not use
// package history, so that it also checks the format that the Go client writes.
func runOf(record *almanacv1.JobRecord) (run int, job program.Job) {
	var first struct {
		Version int
		Restart struct {
			Run  int
			Args struct{ Args [1]program.Job }
		}
	}
	if len(record.Steps) == 0 || json.Unmarshal(record.Steps[0].Value, &first) != nil || first.Version != 2 {
		return 0, job
	}
	return first.Restart.Run, first.Restart.Args.Args[0]
}

type runID struct {
	job string
	run int
}

// erasedRuns has the record of each run at the time of its handover.
type erasedRuns struct {
	mu      sync.Mutex
	records map[runID]*almanacv1.JobRecord
}

func keepErasedRuns(q *queue) *erasedRuns {
	t, runs := q.t, &erasedRuns{records: map[runID]*almanacv1.JobRecord{}}
	q.log.onEffect(func(e effect) {
		if e.step != program.Handover {
			return
		}
		// If this fails, the comparison reports the missing record.
		if record, err := q.readRecord(t.Context(), e.id); err == nil {
			runs.keep(e.id, record)
		}
	})
	return runs
}

// keep prefers the longest history, because a lost delivery's request can arrive in a later run.
func (r *erasedRuns) keep(id string, record *almanacv1.JobRecord) {
	run, _ := runOf(record)
	r.mu.Lock()
	defer r.mu.Unlock()
	if len(record.Steps) > len(r.records[runID{id, run}].GetSteps()) {
		r.records[runID{id, run}] = record
	}
}

// of returns the records of a job's first n runs. A missing one is nil.
func (r *erasedRuns) of(id string, n int) (records []*almanacv1.JobRecord) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for run := range n {
		records = append(records, r.records[runID{id, run}])
	}
	return records
}

// compareErasedRuns compares all runs of a job but the last, and returns that one.
func (c *comparison) compareErasedRuns(job randomJob, id string, last *almanacv1.JobRecord) (randomJob, error) {
	restarts, _ := runOf(last)
	c.counts["restarts"] += restarts
	records := append(c.erased.of(id, restarts), last)
	if run := slices.Index(records, nil); run >= 0 {
		return job, fmt.Errorf("the run %d has had no handover\n%s", run, c.describe(job.Job, last))
	}
	for run, record := range records[:restarts] {
		_, next := runOf(records[run+1])
		unread, err := c.compareErasedRun(job, record, next)
		if err != nil {
			return job, fmt.Errorf("run %d: %w\n%s", run, err, c.describe(job.Job, record))
		}
		job.Job = next
		job.signals = unread
	}
	return job, nil
}

// compareErasedRun checks a run that has restarted with the argument next.
func (c *comparison) compareErasedRun(
	job randomJob, record *almanacv1.JobRecord, next program.Job,
) (unread []program.Signal, err error) {
	entries := append(c.entries(record), new(history.Entry)) // The run has continued.
	revivals := dropForgotten(entries)
	want, err := c.follow(job, entries)
	if err != nil {
		return nil, err
	}
	handover := history.KindStep.Call(program.Handover)
	open := want.Open()
	if slices.Contains(open, handover) {
		if err := want.End(handover); err != nil {
			return nil, err
		}
	}
	if !want.Restarts() {
		return nil, errors.New("the reference does not restart")
	}
	seen, selected := want.Result, everyCall
	if slices.ContainsFunc(open, func(call string) bool { return call != handover }) {
		// The losers of races may have continued after the record was read, in an unknown order.
		c.counts["restarts with open calls"]++
		seen = next.Seen
		selected = func(name string) bool { return want.Calls[name] != nil && want.Calls[name].Ended }
	}
	if !reflect.DeepEqual(next, job.Next(seen)) || seen.Last() != program.Handover {
		return nil, fmt.Errorf("the next run has the argument %+v, but the reference has seen %q", next, want.Result)
	}
	return want.Unread(), c.compareCalls(want, job, revivals, selected)
}

// After a deploy is rolled back, a worker of the last release gets the jobs that a current worker
// has restarted. If it used their first argument, it would repeat the effects of the first run.
func TestWorkflowsThatRestartedContinueOnReleasedWorkers(t *testing.T) {
	tier.NeedProcesses(t)
	needDrivers(t)
	released := releasedInterpreters()
	if len(released) == 0 {
		t.Skip("ALMANAC_DRIVERS has no released driver")
	}
	for i, in := range interpreters() {
		t.Run(in.name, func(t *testing.T) {
			t.Parallel()
			q := newQueue(t, startDevNode(t, goldenTime), time.Hour)
			q.startWorker(in)
			waiting, fresh := restartAndWait(q), restartAndPause(q)
			q.stop()
			fresh.pause(false)
			waiting.signal("go", "second")
			q.startWorker(released[i%len(released)])
			waiting.want(succeeded, "close after go=second")
			fresh.signal("go", "second")
			fresh.want(succeeded, "open after close", "close after go=second")
		})
	}
}

func beginFirstRun(q *queue, path string) *fixture {
	f := &fixture{queue: q, job: program.Job{Path: path}}
	f.job.Main = restarting(1, step("open"), receive(0, "go"), step("close"))
	f.handle = f.enqueue(f.job)
	f.want(snoozed, "open")
	return f
}

// restartAndWait returns a job whose second run has made calls.
func restartAndWait(q *queue) *fixture {
	f := beginFirstRun(q, "waiting")
	f.signal("go", "first")
	f.want(snoozed, "close after go=first", "open after close")
	return f
}

// restartAndPause returns a job whose history has only its restart. It leaves the group paused.
func restartAndPause(q *queue) *fixture {
	f := beginFirstRun(q, "fresh")
	f.duringStep("close", func(ctx context.Context) error {
		policy := &almanacv1.GroupPolicy{Paused: new(true)}
		_, err := f.client.Groups.Alter(ctx, &almanacv1.GroupsAlterRequest{Topic: f.Name, Group: group, Policy: policy})
		return err
	})
	f.signal("go", "first")
	f.awaitRecord(f.job, f.job.Path, func(r *almanacv1.JobRecord) bool {
		run, _ := runOf(r)
		return run == 1
	})
	f.want(ready, "close after go=first")
	return f
}
