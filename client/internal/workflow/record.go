package workflow

import (
	"fmt"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/values"
	"github.com/almanacdb/almanac/internal/core/history"
)

// refreshInterval is how long a running workflow may overlook a signal, or a cancel that comes
// after its last step. Neither can take effect while a step runs, so the attempt checks only
// between calls.
const refreshInterval = time.Second

// maxCancelCheckAge is how long the last check for a cancel allows steps to start. It covers the
// way from one call to the next, but not a function that works or waits in between.
const maxCancelCheckAge = 10 * time.Millisecond

// maxCheckingWriteTime is how long a write may take if it is to replace that check. A slower
// response may have waited behind other writes, and so predate a cancel.
const maxCheckingWriteTime = 100 * time.Millisecond

// maxLatency keeps a read that was retried through an outage from prolonging the next sleep.
const maxLatency = 2 * time.Second

// recordView is a job's record as of its last read, without the history.
type recordView struct {
	key         string
	otherSteps  int // number of steps that are not entries, such as those of middleware
	signals     []*almanacv1.JobStep
	signalCount int // as of the last summary, which may count more than `signals` has
	cancelling  bool
	checkedAt   time.Time     // when a read or a write last confirmed `cancelling`; zero if that is void
	readMS      int64         // the time of the read, by the cluster's clock
	readAt      time.Time     // the time of its response, by this machine's monotonic clock
	latency     time.Duration // how long the read took
}

// clusterTime converts a reading of this machine's clock. It errs on the late side, so that no
// sleep ends early.
func (v *recordView) clusterTime(t time.Time) time.Time {
	return time.UnixMilli(v.readMS).Add(t.Sub(v.readAt) + v.latency)
}

func (v *recordView) now() time.Time { return v.clusterTime(time.Now()) }

func (v *recordView) update(r *almanacv1.JobRecord, sent time.Time) {
	if len(r.Signals) > 0 { // A summary has none.
		v.signals = r.Signals
	}
	v.note(r)
	v.readMS = r.NowMs
	v.readAt = time.Now()
	v.latency = min(v.readAt.Sub(sent), maxLatency)
}

// note takes the news from a summary. It leaves the time of the read alone, because a timeout
// relies on `signals` being complete as of that time.
func (v *recordView) note(summary *almanacv1.JobRecord) {
	v.cancelling = summary.Cancelling
	v.checkedAt = time.Now()
	v.signalCount = max(int(summary.SignalCount), len(v.signals))
}

// load reads the history at the start of the attempt.
func (a *Attempt) load() error {
	sent := time.Now()
	record, err := a.job.Load(false)
	if err != nil {
		return err
	}
	a.afterCrash = a.job.Unanswered()
	a.record.key = record.Key
	a.record.update(record, sent)
	last := new(history.Entry)
	for _, step := range record.Steps {
		if step.Name != a.nextName() {
			a.record.otherSteps++
			continue
		}
		last, err = history.Decode(step.Value)
		if err != nil {
			return fmt.Errorf("cannot read the entry %s: %w", step.Name, err)
		}
		a.replay.add(last)
		a.historyBytes += len(step.Value)
	}
	if a.HasHistory() && a.replay.entries[0].Restart != nil {
		a.run = *a.replay.entries[0].Restart
		a.record.key = fmt.Sprintf("%s-%d", record.Key, a.run.Run)
	}
	if a.PassedByOldWorker() {
		a.decoding = values.Lenient
	}
	for call, failures := range last.Retrying {
		a.retrying[call] = failures + record.Failures
	}
	return nil
}

// refresh reads the cluster's time, the cancel and any new signals.
func (a *Attempt) refresh() error {
	sent := time.Now()
	record, err := a.job.Load(true)
	if err == nil && int(record.SignalCount) > len(a.record.signals) {
		record, err = a.job.Load(false)
	}
	if err != nil {
		return err
	}
	a.record.update(record, sent)
	return nil
}

func (a *Attempt) refreshIfStale() error {
	if time.Since(a.record.readAt) < refreshInterval {
		return nil
	}
	return a.refresh()
}

// checkCancel reads whether the job is cancelling, unless a response has only just shown that.
func (a *Attempt) checkCancel() error {
	if a.record.cancelling || time.Since(a.record.checkedAt) < maxCancelCheckAge {
		return nil
	}
	summary, err := a.job.Load(true)
	if err != nil {
		return a.unlessTimedOut(err)
	}
	a.record.note(summary)
	return nil
}

// unlessTimedOut discards the error of a check for a cancel if the attempt's context has ended. No
// further step starts then, and the error would count against a workflow that must still
// compensate.
func (a *Attempt) unlessTimedOut(err error) error {
	if a.ctx.Err() != nil {
		return nil
	}
	return err
}
