//go:build e2e

package clients

import (
	"encoding/json"
	"strings"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/history"
	"github.com/almanacdb/almanac/internal/test/clients/program"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// resume gives the job a history in a queue of its own, and starts a worker for that.
func (f *fixture) resume(entries ...string) {
	f.queue = newQueue(f.t, f.cluster, time.Hour)
	g := golden{Job: f.job}
	for _, entry := range entries {
		g.Entries = append(g.Entries, json.RawMessage(entry))
	}
	f.install(g)
	f.advance(day)
	f.startWorker(f.interpreter)
}

// resumeConverted resumes a job whose function has seen a value that 0.5.0 decodes differently.
func (f *fixture) resumeConverted() {
	f.job.Main = block(program.Sequence, sleep("nap", day), failingStep("ship", 2))
	f.resume(`{"version":3,"strict":true,"began":[{"call":"sleep nap","at":1,"until":2}]}`)
}

func convertedHistoryContinues(f *fixture) {
	f.resumeConverted()
	f.want(dead, "ship", "ship")
	f.rewindTo("ship")
	f.want(succeeded, "ship")
}

// Ordinary values must not keep a worker of 0.5.0 from the job, and a replay must be able to tell
// which calls such a worker has stored.
func entriesWithCallsAreStrict(f *fixture) {
	f.begin(step("charge"), receive(time.Millisecond, "never"), step("ship"))
	f.want(succeeded, "charge", "ship")
	for i, entry := range f.entries(f.rest()) {
		if entry.Version != history.Version || entry.Strict != (len(entry.Began) > 0) {
			f.errorf("the entry %d is %+v", i, entry)
		}
	}
}

func TestWorkflowsWithConvertedValuesWaitForACurrentWorker(t *testing.T) {
	tier.NeedProcesses(t)
	needDrivers(t)
	released := releasedInterpreters()
	if len(released) == 0 {
		t.Skip("ALMANAC_DRIVERS has no released driver")
	}
	for _, in := range released {
		t.Run(in.name, func(t *testing.T) {
			t.Parallel()
			q := &queue{run: &run{t: t}, cluster: startDevNode(t, goldenTime)}
			f := &fixture{queue: q, interpreter: in, job: program.Job{Path: "converted"}}
			f.resumeConverted()
			f.await("the worker's warning", func() string {
				return unless(strings.Contains(f.process.LogTail(3000), "version"), "it has none")
			})
			f.want(snoozed)
		})
	}
}
