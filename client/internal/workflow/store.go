package workflow

import (
	"bytes"
	"maps"
	"slices"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/history"
)

const (
	// maxEntries leaves the last of a record's 1,000 steps to the entry of a dying workflow.
	maxEntries    = 999
	maxEntryBytes = 256 << 10
	// MaxValueBytes leaves room for the rest of the value's entry.
	MaxValueBytes = maxEntryBytes - 1<<10
)

func (a *Attempt) nextName() string { return history.EntryName(len(a.replay.entries)) }

// stepCount returns the number of steps in the job's record.
func (a *Attempt) stepCount() uint32 { return uint32(len(a.replay.entries) + a.record.otherSteps) }

func (a *Attempt) checkCapacity() error {
	if len(a.replay.entries) >= maxEntries {
		return Misuse("the workflow's history is full, with %d entries; "+
			"a long loop must return Workflow.Restart; to repair this job, guard that restart with Flow.Changed, "+
			"and rewind to the last step with %s",
			maxEntries, rewindCommand(""))
	}
	return nil
}

// store appends an entry that also lists the new calls, and delivers its outcomes.
func (a *Attempt) store(e *history.Entry) error {
	e.Began = a.replay.unstored
	data, err := a.encode(e)
	if err != nil && len(e.Began) > 0 { // The entry may fit without the calls.
		if err := a.storeCalls(); err != nil {
			return err
		}
		return a.store(e)
	}
	if err != nil {
		return err
	}
	return a.write(e, data)
}

func (a *Attempt) storeOutcome(o history.Outcome) error {
	return a.store(&history.Entry{Outcomes: []history.Outcome{o}})
}

// storeCalls stores the new calls, if there are any, in entries of their own.
func (a *Attempt) storeCalls() error {
	for len(a.replay.unstored) > 0 {
		e := &history.Entry{Began: batchOf(a.replay.unstored, a.batchBytes())}
		data, err := a.encode(e)
		if err != nil {
			return err
		}
		if err := a.write(e, data); err != nil {
			return err
		}
	}
	return nil
}

// storeCallsWith lets a suspension store the new calls. It stores them itself if the cluster is too
// old, or if their entry could meet a limit or cause a warning.
func (a *Attempt) storeCallsWith(suspension *almanacv1.RecordWrite) error {
	if !a.combinesWrites || len(a.replay.unstored) == 0 {
		return a.storeCalls()
	}
	data, err := a.encode(&history.Entry{Began: a.replay.unstored})
	if err != nil || nearlyFull(len(a.replay.entries)+1, a.historyBytes+len(data)) {
		return a.storeCalls()
	}
	suspension.Name = a.nextName()
	suspension.Value = data
	return nil
}

// encode completes the next entry, and checks that it may be stored.
func (a *Attempt) encode(e *history.Entry) ([]byte, error) {
	// After a step has misused the flow, its result may only reflect the error of that call.
	if err := a.haltReason(); err != nil {
		return nil, err
	}
	if err := a.checkCapacity(); err != nil && len(e.Forget) == 0 {
		return nil, err
	}
	e.Version = history.Version
	if a.converted {
		e.Version = history.ConvertedVersion
	}
	e.Strict = len(e.Began) > 0
	e.Retrying = maps.Clone(a.retrying)
	for _, o := range e.Outcomes {
		delete(e.Retrying, o.Call)
	}
	data, err := history.Encode(e)
	if len(data) > maxEntryBytes {
		return nil, Misuse("an entry of the workflow's history has %d bytes, which exceeds the limit of %d KiB",
			len(data), maxEntryBytes>>10)
	}
	return data, err
}

func (a *Attempt) write(e *history.Entry, data []byte) error {
	sent := time.Now()
	outcome, err := a.job.Store(a.nextName(), data, uint32(a.record.signalCount))
	if err != nil {
		return err
	}
	if outcome == almanacv1.RecordOutcome_RECORD_OUTCOME_DUPLICATE {
		stored, err := a.isStored(data)
		if err != nil {
			return err
		}
		if !stored { // The job has ended, and a replay has restarted it.
			return ErrYield
		}
	}
	if err := a.accept(e, len(data)); err != nil {
		return err
	}
	if outcome != almanacv1.RecordOutcome_RECORD_OUTCOME_UP_TO_DATE {
		return nil
	}
	a.combinesWrites = true
	if time.Since(sent) < maxCheckingWriteTime {
		a.record.checkedAt = time.Now()
	}
	return nil
}

// isStored reports whether a write whose response was lost has stored the next entry. It returns
// ErrYield if another worker has taken that number.
func (a *Attempt) isStored(data []byte) (bool, error) {
	record, err := a.job.Load(false)
	if err != nil {
		return false, err
	}
	name := a.nextName()
	i := slices.IndexFunc(record.Steps, func(s *almanacv1.JobStep) bool { return s.Name == name })
	if i >= 0 && !bytes.Equal(record.Steps[i].Value, data) {
		return false, ErrYield
	}
	return i >= 0, nil
}

// accept continues after an entry that this attempt has stored.
func (a *Attempt) accept(e *history.Entry, size int) error {
	a.job.Advanced()
	a.afterCrash = false
	a.record.checkedAt = time.Time{} // A cancel may have arrived during the work that the entry stores.
	a.retrying = maps.Clone(e.Retrying)
	a.replay.unstored = a.replay.unstored[len(e.Began):]
	warned := nearlyFull(len(a.replay.entries), a.historyBytes)
	a.replay.add(e)
	a.historyBytes += size
	if nearlyFull(len(a.replay.entries), a.historyBytes) && !warned {
		a.warnOfSize()
	}
	return a.replay.deliver()
}

// batchBytes returns how many bytes the items of one list in the next entry may have.
func (a *Attempt) batchBytes() int {
	return MaxValueBytes - sizeOf(&history.Entry{Retrying: a.retrying})
}

// batchOf returns as many of the first items as fit into maxBytes, and at least one if it has any.
func batchOf[T history.Began | history.Outcome | history.Result](items []T, maxBytes int) []T {
	if len(items) <= 1 {
		return items
	}
	size := 0
	for i := range items {
		size += sizeOf(&items[i]) + len(",")
		if size > maxBytes {
			return items[:max(i, 1)]
		}
	}
	return items
}

func sizeOf[T history.Entry | history.Began | history.Outcome | history.Result](part *T) int {
	data, _ := history.Encode(part) // Attempt.encode reports any error.
	return len(data)
}
