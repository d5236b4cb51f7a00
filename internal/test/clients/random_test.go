//go:build e2e

package clients

import (
	"context"
	"flag"
	"fmt"
	"math/rand/v2"
	"slices"
	"sync"
	"testing"
	"time"

	"golang.org/x/sync/errgroup"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/harness/localcluster"
	"github.com/almanacdb/almanac/internal/test/clients/program"
	"github.com/almanacdb/almanac/internal/test/proctest"
	"github.com/almanacdb/almanac/internal/test/tier"
)

var (
	firstSeed = flag.Uint64("seed", 1, "the seed of the first random program")
	seedCount = flag.Int("seeds", 0, "the number of random programs for each interpreter; by default, that of the tier")
)

const (
	// randomAckDeadline is how long the jobs of a killed worker wait.
	randomAckDeadline = 5 * time.Second
	programsPerWorker = 6
	// A worker is replaced after a random number of effects up to this one.
	maxEffectsPerWorker = 100
	maxSignalDelay      = 300 * time.Millisecond
)

func TestWorkflowsMatchReference(t *testing.T) {
	t.Parallel()
	tier.NeedProcesses(t)
	c := startNode(t)
	tier.ReplayOnFailure(t)
	seeds := tier.Size(t, 18, 300)
	if *seedCount > 0 {
		seeds = *seedCount
	}
	teams := map[string][]interpreter{}
	for _, in := range interpreters() {
		teams[in.name] = []interpreter{in}
	}
	if len(teams) > 1 {
		teams["mixed"] = interpreters()
	}
	if released := releasedInterpreters(); len(released) > 0 {
		teams["released"] = append(released, interpreters()...)
	}
	var running sync.WaitGroup
	for name, team := range teams {
		running.Go(func() {
			t.Run(name, func(t *testing.T) {
				q := newQueue(t, c, randomAckDeadline)
				q.Attempts = 50 // Each lost delivery uses up an attempt, and must not kill the job.
				// A job whose history a released worker rejects must use up these attempts quickly.
				q.alter(&almanacv1.GroupPolicy{BackoffMaxMs: new(int64(200))})
				differences := runRandomPrograms(q, team, generateJobs(featuresOf(team...), seeds))
				for _, difference := range differences[:min(len(differences), 3)] {
					t.Error(difference)
				}
			})
		})
	}
	running.Wait()
}

func startNode(t *testing.T) *proctest.Cluster {
	needDrivers(t)
	c := proctest.NewCluster(t, localcluster.Options{Binary: binary, Dir: t.TempDir(), Nodes: 1})
	c.Form()
	return c
}

// randomJob is a generated case. Its path names its seed.
type randomJob struct {
	program.Job
	signals     []program.Signal
	cancelAfter int
	enqueued    time.Time
}

func generateJobs(features program.Features, seeds int) (jobs []randomJob) {
	for i := range uint64(seeds) {
		seed := *firstSeed + i
		c := program.Generate(seed, features)
		job := program.Job{Path: fmt.Sprint("seed-", seed), Main: c.Main}
		jobs = append(jobs, randomJob{Job: job, signals: c.Signals, cancelAfter: c.CancelAfter})
	}
	return jobs
}

// runRandomPrograms runs programs while the team's workers replace each other, and returns how the
// jobs differ from their references.
func runRandomPrograms(q *queue, team []interpreter, jobs []randomJob) (differences []string) {
	compared := newComparison(q)
	compared.hasReleasedWorkers = slices.ContainsFunc(team, interpreter.isReleased)
	random := rand.New(rand.NewPCG(*firstSeed, 1))
	ctx, stopSenders := context.WithCancel(q.t.Context())
	defer stopSenders()
	var senders errgroup.Group
	for batch := range slices.Chunk(jobs, programsPerWorker) {
		q.startWorker(team[q.worker%len(team)])
		for i, job := range batch {
			batch[i].enqueued = time.Now()
			handle := q.enqueue(job.Job)
			senders.Go(func() error { return q.sendSignals(ctx, job) })
			senders.Go(func() error { return q.sendCancel(ctx, job, handle) })
		}
		effects := q.awaitEffects(1+random.IntN(maxEffectsPerWorker), batch)
		// A worker without effects may not handle SIGTERM yet.
		if q.worker%3 == 2 && effects > 0 {
			q.stop()
		} else {
			q.killWorker()
		}
	}
	q.startWorker(team[q.worker%len(team)])
	for _, job := range jobs {
		compared.compare(job, job.Path)
	}
	stopSenders()
	q.must(senders.Wait())
	q.t.Logf("%d jobs differ after %d kills; compared %v", len(compared.differences), len(q.killed), compared.counts)
	return append(compared.differences, q.lines("unexpected")...)
}

// awaitEffects waits until the worker has had n effects, or has no job of the batch left to run. It
// returns the number of its effects.
func (q *queue) awaitEffects(n int, batch []randomJob) (effects int) {
	q.await("the worker's effects", func() string {
		effects = len(q.log.where(func(e effect) bool { return e.worker == q.worker }))
		busy := slices.IndexFunc(batch, func(job randomJob) bool { return q.record(job.Path).Status < snoozed })
		if effects >= n || busy < 0 {
			return ""
		}
		return fmt.Sprintf("there are %d, and %s is busy", effects, batch[busy].Path)
	})
	return effects
}

// sendSignals sends a job's signals in order. The end of ctx does not interrupt a request.
func (q *queue) sendSignals(ctx context.Context, job randomJob) error {
	for _, signal := range job.signals {
		if !proctest.Pause(ctx, rand.N(maxSignalDelay)) {
			break
		}
		if err := q.sendSignal(q.t.Context(), job.Path, signal); err != nil {
			return err
		}
	}
	return nil
}

// sendCancel cancels a job once it has had enough effects.
func (q *queue) sendCancel(ctx context.Context, job randomJob, handle client.Handle[string]) error {
	for job.cancelAfter > 0 && proctest.Pause(ctx, maxEffectDelay) {
		if len(q.log.below(job.Path)) >= job.cancelAfter {
			_, err := handle.Cancel(q.t.Context())
			return err
		}
	}
	return nil
}
