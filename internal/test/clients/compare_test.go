//go:build e2e

package clients

import (
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/history"
	"github.com/almanacdb/almanac/internal/test/clients/program"
)

const withoutAwaiting = "the workflow has returned without awaiting"

// comparison compares jobs with their reference runs.
type comparison struct {
	*queue
	differences []string          // one for each job that differs
	results     map[string]string // what the parent of each job must see, by path
	keyOwners   map[string]string // the job and step of each idempotency key
	counts      map[string]int    // how much of each kind was compared
	erased      *erasedRuns

	hasReleasedWorkers bool
}

// newComparison must be called before the first job restarts.
func newComparison(q *queue) *comparison {
	return &comparison{
		queue: q, results: map[string]string{}, keyOwners: map[string]string{}, counts: map[string]int{},
		erased: keepErasedRuns(q),
	}
}

// compare waits for the end of a job and its descendants, and records how they differ.
func (c *comparison) compare(job randomJob, id string) {
	if _, compared := c.results[job.Path]; compared {
		return
	}
	record := c.awaitRecord(job.Job, id, hasEnded)
	c.counts["jobs"]++
	c.results[job.Path] = program.FailedChild
	entries := c.entries(record)
	if job.cancelAfter > 0 && record.Status == cancelled && len(entries)+len(c.log.below(job.Path)) == 0 {
		return // The job was cancelled before it started.
	}
	last, err := c.compareErasedRuns(job, id, record)
	if err != nil {
		c.differences = append(c.differences, fmt.Sprintf("%s: %v\nin the end: %s", job.Path, err, record.Status))
		return
	}
	result, err := c.compareLastRun(last, record, entries)
	if err != nil {
		// A revived job can end without another entry.
		var again error
		result, again = c.compareLastRun(last, record, append(entries, new(history.Entry)))
		if again != nil {
			c.differences = append(c.differences, fmt.Sprintf("%s: %v\n%s", last.Path, err, c.describe(last.Job, record)))
		}
	}
	c.results[job.Path] = result
}

// compareLastRun returns what the job's parent must see.
func (c *comparison) compareLastRun(
	job randomJob, record *almanacv1.JobRecord, entries []*history.Entry,
) (result string, err error) {
	revivals := dropForgotten(entries)
	want, err := c.follow(job, entries)
	if err != nil {
		return program.FailedChild, err
	}
	result = program.FailedChild
	stopped, err := c.compareStop(want, job, record)
	unstarted := c.fatalUnstarted(want, entries)
	switch {
	case stopped:
		c.counts["stopped by cancels"]++
	case len(unstarted) > 0:
		c.counts["unstarted calls"]++
		err = errors.Join(err, compareUnstarted(unstarted, record))
	default:
		err = errors.Join(err, compareEnd(want, record))
		if want.Err == nil && !want.EndsCancelled() {
			result = string(want.Result)
		}
	}
	return result, errors.Join(err, c.compareCalls(want, job, revivals, everyCall))
}

// compareStop reports whether a job is dead because its cancel has refused or skipped a call. It
// returns an error if the job should be, or if a refused call has run.
func (c *comparison) compareStop(
	want *program.Reference, job randomJob, record *almanacv1.JobRecord,
) (stopped bool, err error) {
	diesOf := func(cause string, calls []string) bool {
		isNamed := func(call string) bool { return strings.Contains(record.Error, naming(cause, call)) }
		return record.Status == dead && slices.ContainsFunc(calls, isNamed)
	}
	// TypeScript cleans up after a refused call. A failure of that cleanup is the job's error, and a
	// worker of 0.5.0 that continues it finds the refused call missing from the history.
	cleanupFailed := slices.ContainsFunc(program.Failures(want.Err), func(f *program.Failure) bool {
		return f.Cleanup && record.Status == dead && strings.Contains(record.Error, f.Message)
	})
	mismatched := c.hasReleasedWorkers && strings.Contains(record.Error, "its history") && diesOf("", want.Refused)
	refused := diesOf(continuesWith, want.Refused) || (len(want.Refused) > 0 && cleanupFailed) || mismatched
	endsQuietly := want.Done() && (want.Err == nil || want.EndsCancelled())
	skipped := endsQuietly && diesOf(hasSkipped, want.Skipped)
	switch {
	case c.hasReleasedWorkers:
		// A worker of 0.5.0 may have stored or run any of these calls, or have ended the job.
		return refused || skipped, nil
	case len(want.Refused) > 0 && !refused:
		return false, fmt.Errorf("the reference refuses %q", want.Refused)
	case len(want.Refused) > 0:
		return true, c.checkNotRun(job, want.Refused)
	case endsQuietly && len(want.Skipped) > 0 && !skipped:
		return false, fmt.Errorf("the reference's cancel skips %q", want.Skipped)
	}
	return skipped, nil
}

// fatalUnstarted returns the unstarted calls that make a job dead whose function has returned. Only
// TypeScript has that rule. Its interpreter races whole functions, so the client never sees a race.
func (c *comparison) fatalUnstarted(want *program.Reference, entries []*history.Entry) []string {
	if c.language != "typescript" || !want.Done() || want.Err != nil {
		return nil
	}
	return want.Unstarted(entries)
}

func compareUnstarted(calls []string, record *almanacv1.JobRecord) error {
	isNamed := func(call string) bool { return strings.Contains(record.Error, naming(withoutAwaiting, call)) }
	if record.Status != dead || !slices.ContainsFunc(calls, isNamed) {
		return fmt.Errorf("the reference returns before %q have started", calls)
	}
	return nil
}

func (c *comparison) checkNotRun(job randomJob, calls []string) error {
	for _, call := range calls {
		_, name := history.SplitCall(call)
		if slices.ContainsFunc(c.log.of(job.Path), func(e effect) bool { return e.step == name }) {
			return fmt.Errorf("%q has run after the cancel", call)
		}
	}
	return nil
}

func everyCall(string) bool { return true }

// compareCalls compares the effects and commits of the calls whose names are selected.
func (c *comparison) compareCalls(
	want *program.Reference, job randomJob, revivals int, selected func(name string) bool,
) error {
	c.counts["revivals"] += revivals
	effects := slices.DeleteFunc(c.log.of(job.Path), func(e effect) bool { return !selected(e.step) })
	commits := c.commits(job.Job)
	maps.DeleteFunc(commits, func(name string, _ int) bool { return !selected(name) })
	c.counts["commits"] += len(commits)
	return errors.Join(c.compareEffects(want, job, effects, revivals), compareCommits(commits, commitsOf(want)))
}

// dropForgotten removes the failures that a revival has undone. A job is revived, as by a retry, if
// its worker is killed between storing `forget` and making the job dead.
func dropForgotten(entries []*history.Entry) (revivals int) {
	for i, entry := range entries {
		if len(entry.Forget) == 0 || i == len(entries)-1 {
			continue
		}
		revivals++
		for _, earlier := range entries[:i] {
			earlier.Outcomes = slices.DeleteFunc(earlier.Outcomes, func(o history.Outcome) bool {
				return slices.Contains(entry.Forget, o.Call)
			})
		}
	}
	return revivals
}

// follow gives a reference the order of a history's outcomes, but none of their values or errors.
func (c *comparison) follow(job randomJob, entries []*history.Entry) (*program.Reference, error) {
	want := program.Start(job.Job, job.signals, func(child program.Job) string { return c.results[child.Path] })
	want.Rejects = func(call string) bool { return !hasCall(entries, call) }
	mayCancel := job.cancelAfter > 0
	for _, entry := range entries {
		if published := entry.Published; published != nil {
			_, name := history.SplitCall(published.Call)
			if !slices.Contains(want.Open(), published.Call) {
				return nil, fmt.Errorf("%q has published jobs, but is not open", published.Call)
			}
			for i, child := range job.Children(name, want.Calls[name].Body) {
				c.compare(randomJob{Job: child, cancelAfter: job.cancelAfter, enqueued: job.enqueued}, published.ID(i))
			}
		}
		for _, outcome := range entry.Outcomes {
			var err error
			switch {
			case !outcome.Cancel:
				err = want.End(outcome.Call)
			case mayCancel:
				mayCancel = false
				c.counts["cancels"]++
				err = want.Cancel()
			default:
				err = errors.New("the history has more cancels than were sent")
			}
			if err != nil {
				return nil, err
			}
		}
	}
	return want, nil
}

func hasCall(entries []*history.Entry, call string) bool {
	return slices.ContainsFunc(entries, func(e *history.Entry) bool {
		return slices.ContainsFunc(e.Began, func(b history.Began) bool { return b.Call == call })
	})
}

func compareEnd(want *program.Reference, record *almanacv1.JobRecord) error {
	failures := program.Failures(want.Err)
	isNamed := func(f *program.Failure) bool { return strings.Contains(record.Error, f.Message) }
	switch {
	case !want.Done():
		return fmt.Errorf("the job has ended, but the reference waits for %q", want.Open())
	case want.Restarts():
		return errors.New("the reference restarts")
	case want.EndsCancelled():
		if record.Status != cancelled {
			return errors.New("the reference ends as cancelled")
		}
	case want.Err == nil:
		var result program.Seen
		if record.Status != succeeded || json.Unmarshal(record.Result, &result) != nil || result != want.Result {
			return fmt.Errorf("the reference returns %q", want.Result)
		}
	case record.Status != dead || !slices.ContainsFunc(failures, isNamed):
		return fmt.Errorf("the reference throws %q", want.Err)
	}
	return nil
}

func (c *comparison) compareEffects(want *program.Reference, job randomJob, effects []effect, revivals int) error {
	runs := map[string][]effect{}
	ended := map[string]bool{}
	for _, e := range effects {
		c.counts["effects"]++
		call := want.Calls[e.step]
		switch {
		case call == nil:
			return fmt.Errorf("%s has run, but not in the reference", e.step)
		case e.input != call.Input:
			return fmt.Errorf("%s has run with %q, but in the reference with %q", e.step, e.input, call.Input)
		case ended[e.step] && call.Hangs == "": // An abandoned step can report its run late.
			return fmt.Errorf("%s has run again after the function had seen its outcome", e.step)
		}
		for _, name := range call.After {
			ended[name] = true
		}
		runs[e.step] = append(runs[e.step], e)
	}
	var errs []error
	for name, call := range want.Calls {
		if call.Op != program.Children {
			errs = append(errs, c.compareRuns(call, runs[name], c.maxLosses(job, runs[name]), revivals))
		}
		if call.Op == program.Step {
			errs = append(errs, c.checkKeys(runs[name]))
		}
	}
	return errors.Join(errs...)
}

// maxLosses returns how many deliveries may have been lost during the runs of a step. Besides a
// kill, a busy machine can lose one, but that takes a whole ack deadline.
func (c *comparison) maxLosses(job randomJob, runs []effect) int {
	kills := map[int]bool{}
	deadlines := 0
	for _, e := range runs {
		if c.killed[e.worker] {
			kills[e.worker] = true
		}
		deadlines = int(e.at.Sub(job.enqueued) / randomAckDeadline)
	}
	if len(runs) > 0 {
		delete(kills, runs[len(runs)-1].worker) // No run follows that kill.
	}
	return len(kills) + deadlines
}

// compareRuns checks how often a step has run. A lost delivery can repeat a run. The node also
// counts it as a failure, which uses up an attempt of a step that has already failed.
func (c *comparison) compareRuns(call *program.Call, runs []effect, losses, revivals int) error {
	want := call.Runs()
	if call.Hangs != "" {
		c.counts[string(call.Hangs)] += len(runs)
	}
	c.counts["repeats"] += max(len(runs)-want, 0)
	tooFew := call.Ended && len(runs) < max(want-losses, min(want, 2))
	// The function of a transaction also runs again after a conflict.
	tooMany := call.Op == program.Step && len(runs) > want+losses+want*min(revivals, losses)
	if tooFew || tooMany {
		return fmt.Errorf("%s has run %d times with at most %d lost deliveries, but %d times in the reference",
			call.Name, len(runs), losses, want)
	}
	return nil
}

// checkKeys checks that the runs of a step share an idempotency key that no other step has.
func (c *comparison) checkKeys(runs []effect) error {
	for _, e := range runs {
		if e.key == "" || e.key != runs[0].key {
			return fmt.Errorf("%s has the keys %q and %q", e.step, runs[0].key, e.key)
		}
		owner := e.job + ":" + e.step
		if other, taken := c.keyOwners[e.key]; taken && other != owner {
			return fmt.Errorf("%s has the key of %s", e.step, other)
		}
		c.keyOwners[e.key] = owner
	}
	return nil
}

// commits returns how often each transaction of a run has committed.
func (q *queue) commits(job program.Job) map[string]int {
	commits := map[string]int{}
	for name, kv := range q.keys(job.Path + ":") {
		commits[name] = q.number(kv)
	}
	return commits
}

// commitsOf returns one commit for each successful transaction.
func commitsOf(want *program.Reference) map[string]int {
	commits := map[string]int{}
	for name, call := range want.Calls {
		successful := call.Succeeds() || want.Mended[name]
		if call.Op == program.Transaction && call.Ended && successful {
			commits[name] = 1
		}
	}
	return commits
}

func compareCommits(commits, want map[string]int) error {
	if !maps.Equal(commits, want) {
		return fmt.Errorf("the commits are %v, but %v in the reference", commits, want)
	}
	return nil
}
