package client

import (
	"errors"
	"time"

	"github.com/almanacdb/almanac/client/internal/steps"
)

// storedWaitDelay is how long a worker postpones a job that it leaves to a worker of 0.5.0.
const storedWaitDelay = time.Minute

// checkStoredWaits returns the error that postpones a task whose record holds a wait. Its handler
// cannot have that wait, and so would run the rest of the job too early.
//
// A delivery does not say whether its job has a record, so only a job that has run before is
// checked here. Its steps then share the load. If the cluster has lost count of an earlier
// delivery, the first step finds the wait instead.
func (j *job) checkStoredWaits() error {
	hasRun := j.event.Attempt > 1 || j.event.Replayed
	if !hasRun || j.event.IsWorkflow() {
		return nil
	}
	_, err := j.record.Load()
	switch {
	case err == nil || j.held.Err() != nil:
		return err
	case errors.Is(err, steps.ErrStoredWait):
		return j.postponeStoredWait()
	}
	// The handler has not run, so this must not count as its failure.
	j.failureLogger(err).ErrorContext(j, "almanac: the worker postpones a job, because it cannot read its record",
		"job", j.event.name())
	return Snooze(storedWaitDelay)
}

// postponeStoredWait logs why the job cannot run, and returns the error that postpones it.
func (j *job) postponeStoredWait() error {
	j.failureLogger(steps.ErrStoredWait).ErrorContext(j, "almanac: the worker postpones a job", "job", j.event.name())
	return Snooze(storedWaitDelay)
}
