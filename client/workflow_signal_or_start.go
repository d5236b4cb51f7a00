package client

import (
	"cmp"
	"context"
	"fmt"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/rpcerr"
	"github.com/almanacdb/almanac/client/internal/steps"
	"github.com/almanacdb/almanac/internal/core/history"
)

// These are the reasons for which [Workflow.SignalOrStart] stores no signal.
const (
	ReasonWorkflowDead       Reason = "workflow_dead"
	ReasonWorkflowCancelling Reason = "workflow_cancelling"
)

// SignalOrStart sends a signal to the unfinished job with the ID of [Workflow.Using]. If there is
// none, it first starts one with the argument, as [UniqueWhileUnfinished] does. Concurrent callers
// start one job, and each signal is stored once. The handle's Duplicate tells whether the job
// existed. The options must not set Replace, Tx or Database.
//
// If the job ends before the signal arrives, SignalOrStart starts another, until ctx ends or
// Options.Timeout has passed. If the function returns before it has received the signal, the job
// restarts with the argument, which may have 255 KiB as JSON. If that run receives none of the
// unread signals either, the job becomes dead.
//
// If the job is dead or cancelling, the call stores no signal, and fails with [ReasonWorkflowDead]
// or [ReasonWorkflowCancelling]. After an error with ReasonUnknownOutcome, the job may have
// started, and may have the signal.
func (w Workflow[A, R]) SignalOrStart(
	ctx context.Context, c *Client, name string, value any, argument A,
) (Handle[R], error) {
	o := w.task.using
	o.Unique = cmp.Or(o.Unique, UniqueWhileUnfinished)
	if err := checkSignalOrStart(&o, name); err != nil {
		return Handle[R]{}, err
	}
	// A value that cannot be encoded must not leave a job behind that waits for it.
	signal, err := signalRequest("", new(EventRef), name, value)
	if err != nil {
		return Handle[R]{}, err
	}
	signal.Start, err = encodeStart(argument)
	if err != nil {
		return Handle[R]{}, err
	}
	// The signal needs a job that can read it, so even a repeated step starts one after a cancel.
	ctx = context.WithValue(ctx, originKey{}, nil)
	ctx, cancel := c.pool.WithTimeout(ctx)
	defer cancel()
	for repeats := 0; ; repeats++ {
		handles, published, err := w.task.Using(o).enqueue(ctx, c, []A{argument})
		if len(handles) == 0 {
			return Handle[R]{}, err
		}
		handle := handles[0]
		if err != nil {
			return handle, handle.explainRefusal(ctx, err)
		}
		// The signal names its job by position. With the ID, a retry after a lost response could
		// reach a newer job, which would store the signal a second time.
		job := EventRef{Partition: published[0].Partition, Handle: published[0].Handle}
		signal.Topic = handle.queue
		signal.Event = job.proto()
		late, err := handle.signalUnlessEnded(ctx, signal)
		if err != nil || !late {
			return handle, err
		}
		if repeats == 0 {
			continue // One end between the two calls is ordinary, and needs no pause.
		}
		if e := c.pool.Pause(ctx, repeats-1, errAlwaysLate(handle.String())); e != nil {
			return handle, e
		}
	}
}

func encodeStart[A any](argument A) ([]byte, error) {
	payload, err := encodeArgument(argument)
	if err != nil {
		return nil, err
	}
	start := history.NewStart(payload)
	if len(start) > history.MaxStartBytes {
		return nil, &Error{
			Reason: ReasonTooLarge,
			Message: fmt.Sprintf("the argument of SignalOrStart needs %d bytes, which exceeds the limit of %d KiB",
				len(start), history.MaxStartBytes>>10),
			Remedy: "store the value elsewhere, and pass a reference to it",
		}
	}
	return start, nil
}

func checkSignalOrStart(o *EnqueueOptions, name string) error {
	switch {
	case o.ID == "":
		return rpcerr.Invalid("SignalOrStart needs the ID of the workflow's job; set it with Using")
	case o.Replace:
		return rpcerr.Invalid("SignalOrStart keeps an unfinished job, so its options must not set Replace")
	case o.Tx != nil || o.Database != nil:
		return rpcerr.Invalid("SignalOrStart must learn whether its signal is late, so its options must not " +
			"set Tx or Database; call it after the commit, or from a task that the transaction enqueues")
	case steps.CheckName(name) != nil:
		return rpcerr.Invalid("the signal's name %q must have 1 to %d bytes of UTF-8", name, steps.MaxNameBytes)
	}
	return nil
}

// signalUnlessEnded signals the job that an enqueue has just returned. If `late` is true, that job
// has ended, and no signal was stored.
func (h Handle[R]) signalUnlessEnded(ctx context.Context, signal *almanacv1.RecordsSignalRequest) (late bool, _ error) {
	// The cluster would store a signal for each of the jobs below, although none would read it.
	if h.duplicate {
		record, err := h.Describe(ctx)
		switch {
		case err != nil:
			return false, err
		case hasFinished(record.Status): // Another group of the topic may still hold the ID.
			return true, nil
		}
		if err := h.checkListening(record); err != nil {
			return false, err
		}
	}
	outcome, err := h.c.Records.Signal(ctx, signal)
	switch {
	case ReasonOf(err) == ReasonNotFound: // The job has been removed since the enqueue.
		return true, nil
	case err != nil:
		return false, err
	case signalOutcomes[outcome] == SignalDuplicate: // A workflow accepts any number of signals with one name.
		return false, h.errTaken(ReasonAlreadyExists, "is not a workflow",
			"give the workflow an ID that no task of its queue uses")
	}
	return outcome == almanacv1.RecordOutcome_RECORD_OUTCOME_LATE, nil
}

// checkListening returns an error if the job is dead or cancelling.
func (h Handle[R]) checkListening(record *almanacv1.JobRecord) error {
	switch {
	case record.Status == almanacv1.JobStatus_JOB_STATUS_DEAD:
		return h.errTaken(ReasonWorkflowDead, "is dead",
			"retry the job, or end it with ForceCancel so that a new one can start")
	case record.Cancelling:
		return h.errTaken(ReasonWorkflowCancelling, "is cancelling",
			"wait for the job's end, and then call SignalOrStart again")
	}
	return nil
}

// explainRefusal gives a refused enqueue the reason that the state of the ID's job implies, if any.
func (h Handle[R]) explainRefusal(ctx context.Context, refusal error) error {
	if ReasonOf(refusal) != ReasonInvalid {
		return refusal
	}
	record, err := h.Describe(ctx)
	if err != nil {
		return refusal
	}
	return cmp.Or(h.checkListening(record), refusal)
}

// hasFinished reports whether a job has ended in a way that no retry can undo.
func hasFinished(status almanacv1.JobStatus) bool {
	return status == almanacv1.JobStatus_JOB_STATUS_SUCCEEDED ||
		status == almanacv1.JobStatus_JOB_STATUS_CANCELLED ||
		status == almanacv1.JobStatus_JOB_STATUS_FINISHED
}

func (h Handle[R]) errTaken(reason Reason, problem, remedy string) *Error {
	return &Error{
		Reason:  reason,
		Message: fmt.Sprintf("the signal was not sent, because the job %s %s", h, problem),
		Remedy:  remedy,
	}
}

func errAlwaysLate(job string) *Error {
	return &Error{
		Message: fmt.Sprintf("the job %s had ended each time before its signal arrived", job),
		Remedy:  "let the workflow wait for its first signal, and check that no other group of its topic lags",
	}
}
