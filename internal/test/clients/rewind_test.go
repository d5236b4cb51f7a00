//go:build e2e

package clients

import (
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/history"
	"github.com/almanacdb/almanac/internal/test/clients/program"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// Each random program dies, and then all its steps are mended. The first rewind goes to any of its
// calls. If the job then dies of a failure that its history has kept, the next goes to a failure.
func TestWorkflowsFinishAfterRewinds(t *testing.T) {
	t.Parallel()
	tier.NeedProcesses(t)
	c := startNode(t)
	tier.ReplayOnFailure(t)
	seeds := tier.Size(t, 6, 150)
	if *seedCount > 0 {
		seeds = *seedCount
	}
	for _, in := range append(interpreters(), releasedInterpreters()...) {
		t.Run(in.name, func(t *testing.T) {
			// No delivery is lost, so no step runs again without a rewind.
			q := newQueue(t, c, time.Hour)
			q.startWorker(in)
			rewindRandomPrograms(q, in, seeds)
		})
	}
}

func rewindRandomPrograms(q *queue, in interpreter, seeds int) {
	features := program.Features{Branches: in.branches, JoinedErrors: true}
	jobs := generateJobs(features, seeds)
	compared := newComparison(q)
	for i := range jobs {
		// With all jobs at once, the wait for the first would grow with the number of seeds.
		if i%programsPerWorker == 0 {
			q.enqueueToDie(jobs[i:min(i+programsPerWorker, len(jobs))])
		}
		job := jobs[i]
		r := &repair{comparison: compared, job: job, random: rand.New(rand.NewPCG(*firstSeed+uint64(i), 2))}
		if err := r.run(); err != nil {
			q.t.Fatalf("%s: %v\n%s%s", job.Path, err, q.describe(job.Job, q.record(job.Path)), r.trace.String())
		}
	}
	q.t.Logf("compared %v", compared.counts)
	if compared.counts["repaired"] == 0 && seeds > 1 {
		q.errorf("no job was repaired")
	}
	if lines := q.lines("unexpected"); len(lines) > 0 {
		q.errorf("calls have thrown %q", lines)
	}
}

// enqueueToDie gives the jobs a last step that fails, and starts them.
func (q *queue) enqueueToDie(jobs []randomJob) {
	for i := range jobs {
		job := &jobs[i]
		job.Path += "-rewound" // No other ID has this one as its prefix.
		work := block(program.Sequence, job.Main, failingStep("last", program.Always))
		job.Main = block(program.Saga, work, cleanupStep("alert")) // The alert makes the failure permanent.
		q.enqueue(job.Job)
		for _, signal := range job.signals {
			q.must(q.sendSignal(q.context(), job.Path, signal))
		}
	}
}

// repair rewinds one job until it succeeds.
type repair struct {
	*comparison
	job    randomJob
	random *rand.Rand
	trace  strings.Builder // each rewind, and the history before it

	mendedAt int            // the number of the job's effects before its steps were mended
	repeats  map[string]int // for each step and transaction, how many of its successes were discarded
	commits  map[string]int // the same for transactions only
}

func (r *repair) run() error {
	r.repeats, r.commits = map[string]int{}, map[string]int{}
	record := r.awaitRecord(r.job.Job, r.job.Path, hasEnded)
	r.mendedAt = len(r.log.of(r.job.Path))
	r.log.mend(r.job.Path)
	for targets := begunCalls; ; targets = failedCalls {
		entries := r.entries(record)
		if err := r.compareStage(record); err != nil {
			return err
		}
		if record.Status == succeeded {
			r.counts["repaired"]++
			return nil
		}
		if strings.Contains(record.Error, withoutAwaiting) {
			r.counts["unstarted calls"]++
			return nil // The reference agrees, and only a deploy could repair the job.
		}
		calls := targets(entries)
		target := calls[r.random.IntN(len(calls))]
		fmt.Fprintf(&r.trace, "the rewind to %q has found:\n", target)
		for _, entry := range record.Steps {
			fmt.Fprintf(&r.trace, "%s %s\n", entry.Name, entry.Value)
		}
		refused, err := r.rewindTo(target, entries)
		if err != nil || refused {
			return err
		}
		record = r.awaitRecord(r.job.Job, r.job.Path, hasEnded)
		if slices.Contains(failedCalls(r.entries(record)), target) {
			return fmt.Errorf("the rewind has kept the failure of %q", target)
		}
	}
}

func begunCalls(entries []*history.Entry) (calls []string) {
	for _, entry := range entries {
		for _, began := range entry.Began {
			if kind, _ := history.SplitCall(began.Call); kind != history.KindChanged {
				calls = append(calls, began.Call)
			}
		}
	}
	return calls
}

// lastOutcomes returns the last outcome of each call. It can follow a failure that was forgotten.
func lastOutcomes(entries []*history.Entry) map[string]history.Outcome {
	outcomes := map[string]history.Outcome{}
	for _, entry := range entries {
		for _, outcome := range entry.Outcomes {
			outcomes[outcome.Call] = outcome
		}
	}
	return outcomes
}

func failedCalls(entries []*history.Entry) []string {
	outcomes := lastOutcomes(entries)
	maps.DeleteFunc(outcomes, func(_ string, o history.Outcome) bool { return o.Error == nil })
	return slices.Sorted(maps.Keys(outcomes))
}

// rewindTo rewinds as an operator would, who first learns which calls the rewind must name.
func (r *repair) rewindTo(target string, entries []*history.Entry) (refused bool, err error) {
	outcomes := lastOutcomes(entries)
	request := &almanacv1.JobRewind{FromStep: target}
	response := r.rewind(r.job.Path, request)
	if len(response.Left) == 1 && response.Left[0].Reason == "needs_discard" {
		request.Discard = response.Left[0].Calls
		response = r.rewind(r.job.Path, request)
	}
	if len(response.Left) == 1 && response.Left[0].Reason == "open_children" {
		for _, call := range response.Left[0].Calls {
			if _, ended := outcomes[call]; ended {
				return true, fmt.Errorf("the rewind takes %q for open", call)
			}
		}
		r.counts["refused"]++
		return true, nil
	}
	if response.Changed != 1 {
		return true, fmt.Errorf("the rewind %v has left the job alone: %v", request, response)
	}
	r.counts["rewinds"]++
	for _, call := range response.Discarded {
		if call != target && !slices.Contains(request.Discard, call) {
			return false, fmt.Errorf("the rewind %v has also discarded %q", request, call)
		}
		outcome, ended := outcomes[call]
		if !ended || outcome.Error != nil {
			continue
		}
		kind, name := history.SplitCall(call)
		r.repeats[name]++
		if kind == history.KindTransaction {
			r.commits[name]++
		}
	}
	return false, nil
}

// compareStage compares a job that has ended with a reference that follows its history. That
// reference has all signals, so it notices one that a rewind has lost, or has left as read.
func (r *repair) compareStage(record *almanacv1.JobRecord) error {
	entries := r.entries(record)
	dropForgotten(entries)
	want := program.Start(r.job.Job, r.job.signals, func(child program.Job) string { return r.results[child.Path] })
	want.Mended = map[string]bool{}
	for _, e := range r.log.of(r.job.Path)[r.mendedAt:] {
		want.Mended[e.step] = true
	}
	for _, entry := range entries {
		if entry.Published != nil {
			r.readChildren(want, entry.Published)
		}
		for _, outcome := range entry.Outcomes {
			if err := want.End(outcome.Call); err != nil {
				return err
			}
		}
	}
	commits := commitsOf(want)
	for name, discarded := range r.commits {
		commits[name] += discarded
	}
	endErr := compareEnd(want, record)
	if unstarted := r.fatalUnstarted(want, entries); len(unstarted) > 0 {
		endErr = compareUnstarted(unstarted, record)
	}
	return errors.Join(endErr, r.compareSteps(want), compareCommits(r.queue.commits(r.job.Job), commits))
}

// readChildren takes the results of children from their records.
func (r *repair) readChildren(want *program.Reference, published *history.Published) {
	_, name := history.SplitCall(published.Call)
	call := want.Calls[name]
	if call == nil {
		return // The call's outcome, if it has one, is reported.
	}
	for i, child := range r.job.Children(name, call.Body) {
		result := "failed"
		if record := r.awaitRecord(child, published.ID(i), hasEnded); record.Status == succeeded {
			r.must(json.Unmarshal(record.Result, &result))
		}
		r.results[child.Path] = result
	}
}

// compareSteps checks that each outcome belongs to a run with the reference's input, that keys have
// not changed, and that a successful step has run again only if a rewind has listed it.
func (r *repair) compareSteps(want *program.Reference) error {
	runs, successes := map[string][]effect{}, map[string]int{}
	for i, e := range r.log.of(r.job.Path) {
		runs[e.step] = append(runs[e.step], e)
		call := want.Calls[e.step]
		if call != nil && (i >= r.mendedAt || len(runs[e.step]) > call.Fails) {
			successes[e.step]++
		}
	}
	var errs []error
	for name, call := range want.Calls {
		if call.Op == program.Children || !call.Ended {
			continue
		}
		if n := len(runs[name]); n == 0 || runs[name][n-1].input != call.Input {
			errs = append(errs, fmt.Errorf("%s has an outcome, but has not last run with %q", name, call.Input))
		}
		if call.Op == program.Transaction {
			continue // Its function also runs again after a conflict.
		}
		if successes[name] > 1+r.repeats[name] {
			errs = append(errs, fmt.Errorf("%s has succeeded %d times, but only %d of those were discarded",
				name, successes[name], r.repeats[name]))
		}
		errs = append(errs, r.checkKeys(runs[name]))
	}
	return errors.Join(errs...)
}

// rewind rewinds the dead job with an ID, and returns the sum of all batches.
func (q *queue) rewind(id string, rewind *almanacv1.JobRewind) *almanacv1.JobsChangeResponse {
	q.t.Helper()
	request := &almanacv1.JobsChangeRequest{
		Topic: q.Name, Group: group, Action: almanacv1.JobAction_JOB_ACTION_RETRY, Rewind: rewind,
		Selector: &almanacv1.JobSelector{States: []almanacv1.JobState{almanacv1.JobState_JOB_STATE_DEAD}, IdPrefix: &id},
	}
	total := new(almanacv1.JobsChangeResponse)
	for {
		batch, err := almanacv1.NewJobsClient(q.client.Conn()).Change(q.context(), request)
		q.must(err)
		total.Changed += batch.Changed
		total.Left = append(total.Left, batch.Left...)
		total.Discarded = append(total.Discarded, batch.Discarded...)
		if len(batch.Token) == 0 {
			return total
		}
		request.Token = batch.Token
	}
}
