//go:build e2e

package clients

import (
	"context"
	"encoding/json"
	"flag"
	"os"
	"path/filepath"
	"regexp"
	"slices"
	"testing"
	"time"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/core/history"
	"github.com/almanacdb/almanac/internal/test/clients/program"
)

var recordRelease = flag.String("record", "", "write golden histories, and name them after this release")

// goldenTime is the cluster's time at the start of each golden history.
var goldenTime = time.Date(2030, time.January, 1, 0, 0, 0, 0, time.UTC)

const goldenDir = "testdata/histories"

// stackTrace matches the later lines of an error in JSON, which have the recording machine's paths.
var stackTrace = regexp.MustCompile(`\\n(\\.|[^"\\])*`)

// golden is a job that waits for the signal "finish", and then runs the step "last".
type golden struct {
	// StartedBySignal says that the first signal has started the job, which is therefore unique.
	StartedBySignal bool `json:"startedBySignal,omitempty"`

	Job     program.Job       `json:"job"`
	Signals []program.Signal  `json:"signals"`
	Entries []json.RawMessage `json:"entries"`
	Result  json.RawMessage   `json:"result"` // it depends on every outcome in the entries
}

func (g *golden) hasCancel() bool {
	return slices.ContainsFunc(g.Entries, func(data json.RawMessage) bool {
		entry, err := history.Decode(data)
		return err == nil && slices.ContainsFunc(entry.Outcomes, func(o history.Outcome) bool { return o.Cancel })
	})
}

// TestRecordGoldenHistories records a history with every kind of call, outcome and entry. It has no
// cancel, after which a job cannot wait.
func TestRecordGoldenHistories(t *testing.T) {
	if *recordRelease == "" {
		t.Skip("set -record")
	}
	needDrivers(t)
	for _, in := range interpreters() {
		t.Run(in.name, func(t *testing.T) {
			f := &fixture{queue: newQueue(t, startDevNode(t, goldenTime), time.Hour)}
			f.job.Path = *recordRelease + "-" + in.name
			f.startWorker(in)
			data, err := json.MarshalIndent(f.recordGolden(), "", "\t")
			f.must(err)
			f.must(os.WriteFile(filepath.Join(goldenDir, f.job.Path+".json"), append(data, '\n'), 0o644))
		})
	}
}

func (f *fixture) recordGolden() golden {
	// The children's hashes must not depend on how a language escapes this name.
	const awkward = `größe <"&"> 🐴`
	f.job.Main = block(program.Sequence,
		failingStep("forgotten", 3),
		block(program.Catch, failingStep("declined", program.Always), step("refund")),
		block(program.All, step("left"), failingStep("right", 1)),
		named(program.Added, "ledger", program.Statement{Op: program.Transaction, Name: "book", Attempts: 1}),
		named(program.Children, "parts", step(awkward), failingStep("broken", program.Always)),
		sleep("nap", time.Millisecond),
		receive(time.Millisecond, "never"),
		loop(2, receive(day, "ping", "say")),
		step("ready"),
		receive(0, "finish"),
		step("last"),
	)
	g := golden{
		StartedBySignal: true, Job: f.job, Signals: []program.Signal{{Name: "say", Value: awkward}, {Name: "ping"}},
	}
	later := f.startGolden(g)
	f.want(dead, "forgotten", "forgotten")
	f.retry()
	for _, signal := range later {
		f.signal(signal.Name, signal.Value)
	}
	f.await("the step before the wait", func() string { return unless(f.hasRun("ready"), "it has not run") })
	f.rest()
	f.checked = len(f.log.below(f.job.Path))
	for _, entry := range f.rest().Steps {
		g.Entries = append(g.Entries, stackTrace.ReplaceAll(entry.Value, nil))
	}
	g.Result = f.finishGolden(g)
	return g
}

// startGolden starts the job, and returns the signals that it has not sent.
func (f *fixture) startGolden(g golden) []program.Signal {
	if !g.StartedBySignal {
		f.handle = f.enqueue(g.Job)
		return g.Signals
	}
	handle, err := f.signalOrStart(g.Job, g.Signals[0])
	f.must(err)
	f.handle = handle
	return g.Signals[1:]
}

func (f *fixture) finishGolden(g golden) (result []byte) {
	if g.StartedBySignal && !f.isTaken() {
		f.errorf("%s has released its ID before its end", f.job.Path)
	}
	f.signal("finish", "")
	f.want(succeeded, "last")
	result = f.rest().Result
	if g.StartedBySignal && f.isTaken() {
		f.errorf("%s has kept its ID after its end", f.job.Path)
	}
	return result
}

// isTaken reports whether a unique job with the same ID is a duplicate. That job does not fall due.
func (f *fixture) isTaken() bool {
	o := client.EnqueueOptions{ID: f.job.Path, Unique: client.UniqueWhileUnfinished, Delay: 30 * day}
	handle, err := f.workflow(o).Enqueue(f.context(), f.client, f.job)
	if client.ReasonOf(err) == client.ReasonInvalid { // A workflow that is cancelling refuses it instead.
		return true
	}
	f.must(err)
	return handle.Duplicate()
}

func goldenHistoriesFinish(f *fixture) {
	paths, _ := filepath.Glob(filepath.Join(goldenDir, "*.json"))
	if len(paths) == 0 {
		f.t.Fatalf("%s has no histories", goldenDir)
	}
	q := newQueue(f.t, f.cluster, time.Hour) // It has no worker yet.
	goldens := make([]golden, len(paths))
	for i, path := range paths {
		data, err := os.ReadFile(path)
		q.must(err)
		q.must(json.Unmarshal(data, &goldens[i]))
		if goldens[i].hasCancel() {
			// The function has swallowed its cancel, so it needs the deploy that marks its last step.
			body := goldens[i].Job.Main.Body
			body[len(body)-1].Cleanup = true
		}
		(&fixture{queue: q, job: goldens[i].Job}).install(goldens[i])
	}
	f.advance(day)
	q.startWorker(f.interpreter)
	for _, g := range goldens {
		if result := (&fixture{queue: q, job: g.Job}).finishGolden(g); string(result) != string(g.Result) {
			f.errorf("%s has returned %s, want %s", g.Job.Path, result, g.Result)
		}
	}
}

// install enqueues a golden job, writes its record, and snoozes it for a day.
func (f *fixture) install(g golden) {
	for _, signal := range f.startGolden(g) {
		f.signal(signal.Name, signal.Value)
	}
	f.storeEntries(g.Entries, func(ctx context.Context) error {
		if !g.hasCancel() {
			return nil
		}
		_, err := f.handle.Cancel(ctx) // The record needs its flag.
		return err
	})
}

// storeEntries writes the history of the queue's only ready job, runs an optional action, and
// snoozes the job for a day.
func (f *fixture) storeEntries(entries []json.RawMessage, action func(context.Context) error) {
	ctx, stop := context.WithCancel(f.context())
	options := client.WorkOptions{SubscribeOptions: client.SubscribeOptions{Topic: f.Name, Group: group}}
	f.must(f.client.Events.Work(ctx, options, func(ctx context.Context, _ *client.Event) error {
		defer stop()
		for i, entry := range entries {
			value := func(context.Context) (json.RawMessage, error) { return entry, nil }
			if _, err := client.Step(ctx, history.EntryName(i), value); err != nil {
				return err
			}
		}
		if action != nil {
			if err := action(ctx); err != nil {
				return err
			}
		}
		return client.Snooze(day)
	}))
}
