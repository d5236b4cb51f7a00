//go:build e2e

package clients

import (
	"context"
	"encoding/json"
	"fmt"
	"path/filepath"
	"strings"
	"testing"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/core/history"
	"github.com/almanacdb/almanac/internal/test/clients/program"
	"github.com/almanacdb/almanac/internal/test/proctest"
)

const (
	ready     = almanacv1.JobStatus_JOB_STATUS_READY
	backoff   = almanacv1.JobStatus_JOB_STATUS_BACKOFF
	snoozed   = almanacv1.JobStatus_JOB_STATUS_SNOOZED
	succeeded = almanacv1.JobStatus_JOB_STATUS_SUCCEEDED
	dead      = almanacv1.JobStatus_JOB_STATUS_DEAD
	cancelled = almanacv1.JobStatus_JOB_STATUS_CANCELLED
)

// interpreter is a program of a driver, which serves the workflows of package program.
type interpreter struct {
	name     string
	language string
	driver   string
	program  string
	branches []program.Op
}

func (in interpreter) isReleased() bool { return strings.HasPrefix(in.name, releasedPrefix) }

// featuresOf returns what all interpreters of a team have. Branches differ between languages.
func featuresOf(team ...interpreter) program.Features {
	features := program.Features{Restarts: true, TimeLimits: true, JoinedErrors: true}
	if len(team) == 1 {
		features.Branches = team[0].branches
	}
	return features
}

// interpreters returns those of the current clients whose drivers are present.
func interpreters() (present []interpreter) {
	branches := []program.Op{program.Join, program.Settle, program.Race}
	for _, in := range []interpreter{
		{name: "go", language: "go", program: "interpret"},
		{name: "typescript", language: "typescript", program: "interpret", branches: branches},
		{name: "blocking", language: "python", program: "interpret"},
		{name: "asyncio", language: "python", program: "interpret-asyncio", branches: append(branches, program.Select)},
	} {
		in.driver = drivers[in.language]
		if in.driver != "" {
			present = append(present, in)
		}
	}
	return present
}

// releasedInterpreters returns those of the last release whose drivers are present.
func releasedInterpreters() (present []interpreter) {
	for _, in := range interpreters() {
		in.name = releasedPrefix + in.name
		in.language = releasedPrefix + in.language
		in.driver = drivers[in.language]
		if in.driver != "" {
			present = append(present, in)
		}
	}
	return present
}

// queue is a run whose jobs are programs. It has one worker at a time.
type queue struct {
	*run
	cluster *proctest.Cluster
	log     *effectLog
	worker  int          // the number of the latest worker
	killed  map[int]bool // the workers that have received SIGKILL
}

// newQueue creates a queue that is named after the test.
func newQueue(t *testing.T, c *proctest.Cluster, ackDeadline time.Duration) *queue {
	q := openQueue(t, c, strings.ToLower(filepath.Base(t.Name())))
	q.createTopic(q.Name, ackDeadline)
	return q
}

func openQueue(t *testing.T, c *proctest.Cluster, name string) *queue {
	q := &queue{run: &run{t: t, client: c.Client}, cluster: c, log: newEffectLog(t), killed: map[int]bool{}}
	q.Name = name
	q.Deploy = program.Guarded
	q.captureOutput()
	return q
}

func (q *queue) alter(policy *almanacv1.GroupPolicy) {
	request := &almanacv1.GroupsAlterRequest{Topic: q.Name, Group: group, Policy: policy}
	_, err := q.client.Groups.Alter(q.context(), request)
	q.must(err)
}

func (q *queue) startWorker(in interpreter) {
	q.worker++
	q.language, q.driver = in.language, in.driver
	q.Nodes = nil
	for _, n := range q.cluster.Nodes {
		q.Nodes = append(q.Nodes, q.addressOf(n))
	}
	q.Endpoints = q.Nodes
	q.Effects = q.log.urlFor(q.worker)
	q.start(in.program)
}

func (q *queue) killWorker() {
	q.killed[q.worker] = true
	q.process.Kill()
}

// enqueue adds a job whose ID is its path.
func (q *queue) enqueue(job program.Job) client.Handle[string] {
	q.t.Helper()
	handle, err := q.workflow(client.EnqueueOptions{ID: job.Path}).Enqueue(q.context(), q.client, job)
	q.must(err)
	return handle
}

// signalOrStart sends a signal to a job, which it starts unless that is unfinished.
func (q *queue) signalOrStart(job program.Job, signal program.Signal) (client.Handle[string], error) {
	workflow := q.workflow(client.EnqueueOptions{ID: job.Path})
	return workflow.SignalOrStart(q.context(), q.client, signal.Name, signal.Value, job)
}

func (q *queue) workflow(o client.EnqueueOptions) client.Workflow[program.Job, string] {
	declared := client.NewQueue(q.Name, client.QueueOptions{})
	return client.NewWorkflow[program.Job, string](declared, "program", client.TaskOptions{}).Using(o)
}

func (q *queue) sendSignal(ctx context.Context, id string, signal program.Signal) error {
	request := &almanacv1.RecordsSignalRequest{Topic: q.Name, Event: &almanacv1.EventRef{MessageId: id}, Name: signal.Name}
	if signal.Value != "" {
		request.Value, _ = json.Marshal(signal.Value)
	}
	_, err := q.client.Records.Signal(ctx, request)
	return err
}

func (q *queue) record(id string) *almanacv1.JobRecord {
	q.t.Helper()
	record, err := q.readRecord(q.context(), id)
	q.must(err)
	return record
}

func (q *queue) readRecord(ctx context.Context, id string) (*almanacv1.JobRecord, error) {
	return q.client.Records.Describe(ctx, &almanacv1.RecordsDescribeRequest{
		Topic: q.Name, Group: group, Event: &almanacv1.EventRef{MessageId: id}, Steps: true,
	})
}

// deadLetter returns the dead letter of a job, or nil.
func (q *queue) deadLetter(id string) *almanacv1.DeadLetter {
	all := &almanacv1.DeadLetterSelection{Topic: q.Name, Group: group}
	for letter, err := range q.client.DeadLetters.List(q.context(), all, 0) {
		q.must(err)
		if letter.Event.MessageId == id {
			return letter
		}
	}
	return nil
}

func hasEnded(record *almanacv1.JobRecord) bool { return record.Status >= succeeded }

// awaitRecord waits until the record of a job meets a condition.
func (q *queue) awaitRecord(job program.Job, id string, holds func(*almanacv1.JobRecord) bool) *almanacv1.JobRecord {
	q.t.Helper()
	var record *almanacv1.JobRecord
	q.await("the job "+job.Path, func() string {
		record = q.record(id)
		if holds(record) {
			return ""
		}
		return q.describe(job, record)
	})
	return record
}

func (q *queue) entries(record *almanacv1.JobRecord) (entries []*history.Entry) {
	q.t.Helper()
	for _, step := range record.Steps {
		entry, err := history.Decode(step.Value)
		q.must(err)
		entries = append(entries, entry)
	}
	return entries
}

// describe returns all that is needed to understand a failure.
func (q *queue) describe(job program.Job, record *almanacv1.JobRecord) string {
	var b strings.Builder
	main, _ := json.Marshal(job.Main)
	fmt.Fprintf(&b, "%v, result %s, error %q\nprogram: %s\n", record.Status, record.Result, record.Error, main)
	for _, signal := range record.Signals {
		fmt.Fprintf(&b, "signal %s %s\n", signal.Name, signal.Value)
	}
	for _, entry := range record.Steps {
		fmt.Fprintf(&b, "%s %s\n", entry.Name, entry.Value)
	}
	for _, e := range q.log.below(job.Path) {
		fmt.Fprintf(&b, "%s worker %d (killed: %t) ran %s:%s with %q and the key %q\n",
			e.at.Format(time.StampMilli), e.worker, q.killed[e.worker], e.job, e.step, e.input, e.key)
	}
	return b.String()
}
