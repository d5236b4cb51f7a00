//go:build e2e

package clients

import (
	"context"
	"slices"
	"strings"
	"testing"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/harness/localcluster"
	"github.com/almanacdb/almanac/internal/test/clients/program"
	"github.com/almanacdb/almanac/internal/test/proctest"
)

const day = 24 * time.Hour

// startDevNode starts a node whose time the test can advance.
func startDevNode(t *testing.T, at time.Time) *proctest.Cluster {
	c := proctest.NewCluster(t, localcluster.Options{Dir: t.TempDir(), Nodes: 1})
	n := c.Nodes[0]
	n.Command = func() (string, []string) {
		return binary, []string{"dev", "--listen", n.Address, "--http", n.HTTP, "--at", at.Format(time.RFC3339)}
	}
	if err := n.Start(); err != nil {
		t.Fatal(err)
	}
	c.Healthy(1)
	return c
}

// fixture runs the job of a fixed scenario on a development node.
type fixture struct {
	*queue
	interpreter interpreter
	job         program.Job
	handle      client.Handle[string]
	checked     int // the number of effects that the scenario has checked
}

func (f *fixture) needBranches() {
	if len(f.interpreter.branches) == 0 {
		f.t.Skip("this language has no branches")
	}
}

// submit enqueues a sequence of statements.
func (f *fixture) submit(body ...program.Statement) {
	f.job.Main = block(program.Sequence, body...)
	f.handle = f.enqueue(f.job)
}

// begin is like submit, but also waits until the job rests.
func (f *fixture) begin(body ...program.Statement) {
	f.submit(body...)
	f.rest()
}

// rest waits until the job is suspended, or has ended.
func (f *fixture) rest() *almanacv1.JobRecord {
	f.t.Helper()
	return f.awaitRecord(f.job, f.job.Path, func(r *almanacv1.JobRecord) bool {
		return hasEnded(r) || r.Status == snoozed
	})
}

func (f *fixture) advance(d time.Duration) {
	request := &almanacv1.DevAdvanceRequest{Target: &almanacv1.DevAdvanceRequest_ByMs{ByMs: d.Milliseconds()}}
	_, err := almanacv1.NewDevClient(f.client.Conn()).Advance(f.context(), request)
	f.must(err)
}

func (f *fixture) signal(name, value string) {
	f.must(f.sendSignal(f.context(), f.job.Path, program.Signal{Name: name, Value: value}))
}

func (f *fixture) cancel() {
	_, err := f.handle.Cancel(f.context())
	f.must(err)
}

func (f *fixture) forceCancel(id string) {
	_, err := f.client.Events.ForceCancel(f.context(), f.Name, client.EventRef{MessageID: id})
	f.must(err)
}

func (f *fixture) retry() { f.must(f.client.Jobs.Retry(f.context(), f.Name, group, f.handle.Event())) }

func (f *fixture) rewindTo(call string, discard ...string) {
	f.t.Helper()
	response := f.rewind(f.job.Path, &almanacv1.JobRewind{FromStep: call, Discard: discard})
	if response.Changed != 1 {
		f.t.Fatalf("the rewind to %q has left the job alone: %v", call, response)
	}
}

// duringStep makes each run of one of the job's steps wait for an action.
func (f *fixture) duringStep(name string, action func(context.Context) error) {
	t, path := f.t, f.job.Path
	f.log.onEffect(func(e effect) {
		if e.job != path || e.step != name {
			return
		}
		if err := action(t.Context()); err != nil {
			t.Errorf("during the step %s: %v", name, err)
		}
	})
}

// holdStep submits a sequence of statements, and waits until one of its steps runs, in the job or
// in a child. It returns the ID of that job, and the function that lets the step finish.
func (f *fixture) holdStep(name string, body ...program.Statement) (id string, release func()) {
	held, release := context.WithCancel(f.t.Context())
	path := f.job.Path
	isHeld := func(e effect) bool { return e.step == name && strings.HasPrefix(e.job, path) }
	f.log.onEffect(func(e effect) {
		if isHeld(e) {
			<-held.Done()
		}
	})
	f.submit(body...)
	f.await("the step "+name, func() string { return unless(f.hasRun(name), "it has not run") })
	return f.log.where(isHeld)[0].id, release
}

// pause stops or resumes the deliveries to the worker.
func (f *fixture) pause(paused bool) { f.alter(&almanacv1.GroupPolicy{Paused: &paused}) }

func (f *fixture) setBackoff(d time.Duration) {
	f.alter(&almanacv1.GroupPolicy{BackoffMs: new(d.Milliseconds()), BackoffMaxMs: new(d.Milliseconds())})
}

// deploy replaces the worker, which must have run a job.
func (f *fixture) deploy(version program.Deploy) {
	f.stop()
	f.Deploy = version
	f.startWorker(f.interpreter)
}

func (f *fixture) almanac(args ...string) {
	command(f.t, binary, append(args, "--endpoints", f.cluster.Endpoints())...)
}

func (f *fixture) hasRun(step string) bool {
	return slices.ContainsFunc(f.log.below(f.job.Path), func(e effect) bool { return e.step == step })
}

// want waits for a status, and checks the effects since its last call. Each is the name of a step,
// which " after " and the last result before that step may follow.
func (f *fixture) want(status almanacv1.JobStatus, effects ...string) []effect {
	f.t.Helper()
	unchecked := func() []effect { return f.log.below(f.job.Path)[f.checked:] }
	// The effects come first, or the status could be that of an earlier suspension.
	f.awaitRecord(f.job, f.job.Path, func(r *almanacv1.JobRecord) bool {
		return hasEnded(r) || len(unchecked()) >= len(effects)
	})
	record := f.awaitRecord(f.job, f.job.Path, func(r *almanacv1.JobRecord) bool {
		return hasEnded(r) || r.Status == status
	})
	got := unchecked()
	matches := func(e effect, want string) bool {
		step, last, hasLast := strings.Cut(want, " after ")
		return e.step == step && (!hasLast || e.input.Last() == last)
	}
	if record.Status != status || !slices.EqualFunc(got, effects, matches) {
		f.t.Fatalf("want %v and, after %d earlier effects, %q; got %s", status, f.checked, effects, f.describe(f.job, record))
	}
	f.checked += len(got)
	return got
}

// wantError checks that the job's error has each of the texts, in any case.
func (f *fixture) wantError(texts ...string) {
	f.t.Helper()
	message := f.rest().Error
	for _, text := range texts {
		if !strings.Contains(strings.ToLower(message), strings.ToLower(text)) {
			f.errorf("the error must say %q: %s", text, message)
		}
	}
}

func block(op program.Op, body ...program.Statement) program.Statement {
	return program.Statement{Op: op, Body: body}
}

func named(op program.Op, name string, body ...program.Statement) program.Statement {
	return program.Statement{Op: op, Name: name, Body: body}
}

func loop(times int, body ...program.Statement) program.Statement {
	return program.Statement{Op: program.Loop, Times: times, Body: []program.Statement{block(program.Sequence, body...)}}
}

// restarting returns a main statement that repeats its body after each restart.
func restarting(times int, body ...program.Statement) program.Statement {
	main := loop(times, body...)
	main.Op = program.Restart
	return main
}

func hungStep(name string, hangs program.Hang, attempts int) program.Statement {
	return program.Statement{Op: program.Step, Name: name, Attempts: attempts, Hangs: hangs, MS: 100}
}

func step(name string) program.Statement { return failingStep(name, 0) }

// failingStep returns a step with two attempts, whose first runs fail.
func failingStep(name string, fails int) program.Statement {
	return program.Statement{Op: program.Step, Name: name, Attempts: 2, Fails: fails}
}

func cleanupStep(name string) program.Statement {
	s := step(name)
	s.Cleanup = true
	return s
}

func sleep(name string, d time.Duration) program.Statement {
	return program.Statement{Op: program.Sleep, Name: name, MS: d.Milliseconds()}
}

func receive(timeout time.Duration, names ...string) program.Statement {
	return program.Statement{Op: program.Receive, Signals: names, MS: timeout.Milliseconds()}
}
