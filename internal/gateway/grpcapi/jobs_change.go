package grpcapi

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/history"
	"github.com/almanacdb/almanac/internal/route/events"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

// Change implements almanacv1.JobsServer.
func (s *jobsServer) Change(
	ctx context.Context, r *almanacv1.JobsChangeRequest,
) (*almanacv1.JobsChangeResponse, error) {
	change, err := jobChangeOf(r)
	if err != nil {
		return nil, s.status(err)
	}
	if err := checkFailedBefore(r.Selector.GetFailedBeforeMs(), s.now()); err != nil {
		return nil, s.status(err)
	}
	admitted := s.memory.Begin()
	defer admitted.Leave()
	if err := admitted.Hold(jobScanBytes); err != nil {
		return nil, s.status(err)
	}
	result, err := s.jobs.ChangeJobs(ctx, change)
	resp := &almanacv1.JobsChangeResponse{
		Changed: result.Changed, Cancelling: result.Cancelling, Discarded: result.Discarded,
		Token: jobToken(result.Next), StartToken: jobToken(result.Start),
	}
	for _, reason := range slices.Sorted(maps.Keys(result.Left)) {
		resp.Left = append(resp.Left,
			&almanacv1.JobsLeft{Reason: reason, Count: result.Left[reason], Calls: result.LeftCalls[reason]})
	}
	for _, t := range result.Timers {
		resp.Timers = append(resp.Timers,
			&almanacv1.DiscardedTimer{Call: t.Call, DurationMs: t.DurationMS, EndMs: t.EndMS})
	}
	return resp, s.status(err)
}

// maxClientClockLead lets a client whose clock is slightly ahead pass its current time.
const maxClientClockLead = time.Minute

// checkFailedBefore rejects a bound that is still to come. It excludes nothing, so it probably has
// the wrong day or zone, and the change would reach the jobs that the caller wants to spare.
func checkFailedBefore(boundMS int64, now time.Time) error {
	if boundMS <= now.Add(maxClientClockLead).UnixMilli() {
		return nil
	}
	return fault.New(fault.Invalid, "the time before which the jobs must have failed, %s, is still to come",
		time.UnixMilli(boundMS).UTC().Format(time.RFC3339)).
		WithRemedy("specify a time up to %s, or omit it to also select the jobs that have just failed",
			now.UTC().Format(time.RFC3339))
}

func jobChangeOf(r *almanacv1.JobsChangeRequest) (*events.JobChange, error) {
	c := &events.JobChange{Action: events.JobAction(r.Action), DryRun: r.DryRun, Rate: int(r.Rate), Force: r.Force}
	if m := r.Rewind; m != nil {
		c.Rewind = &history.Rewind{From: m.FromStep, Discard: m.Discard, DropSignal: m.DropSignal}
	}
	invalid := cmp.Or(checkJobChange(r), checkRewind(r))
	if r.Rewind.GetEvent() != nil {
		ref, err := eventRef(r.Rewind.Event)
		c.JobQuery = events.JobQuery{Topic: r.Topic, Group: r.Group}
		c.Event = &ref
		return c, cmp.Or(catalogue.CheckName("topic", r.Topic), err, invalid)
	}
	q, err := jobQuery(r, r.Selector)
	c.JobQuery = *q
	return c, cmp.Or(err, rejectSucceeded(r.Selector), invalid)
}

func checkRewind(r *almanacv1.JobsChangeRequest) error {
	m := r.Rewind
	switch {
	case m == nil:
		return nil
	case r.Action != almanacv1.JobAction_JOB_ACTION_RETRY:
		return fault.New(fault.Invalid, "a rewind applies only to JOB_ACTION_RETRY, not to %v", r.Action)
	case m.FromStep == "":
		return fault.New(fault.Invalid, "a rewind needs from_step")
	case len(m.Discard) > events.MaxListedCalls:
		return fault.New(fault.TooLarge, "a rewind may discard %d calls, but names %d",
			events.MaxListedCalls, len(m.Discard)).WithRemedy("rewind to a later call first")
	case m.Event != nil && (r.Selector != nil || len(r.Token) > 0):
		return fault.New(fault.Invalid, "the rewind of one event cannot have a selector or a token")
	}
	return checkKnownFields(m)
}

// hasRewound reports whether a call of Jobs.Change may have discarded a part of a history.
func hasRewound(request, response any, err error) bool {
	r := request.(*almanacv1.JobsChangeRequest)
	if r.Rewind == nil || r.DryRun {
		return false
	}
	return err != nil || response.(*almanacv1.JobsChangeResponse).Changed > 0
}

func checkJobChange(r *almanacv1.JobsChangeRequest) error {
	if r.Action < almanacv1.JobAction_JOB_ACTION_RETRY || r.Action > almanacv1.JobAction_JOB_ACTION_PURGE {
		return fault.New(fault.Invalid,
			"the action must be JOB_ACTION_RETRY, JOB_ACTION_CANCEL or JOB_ACTION_PURGE, not %v", r.Action)
	}
	if r.Force && r.Action != almanacv1.JobAction_JOB_ACTION_CANCEL {
		return fault.New(fault.Invalid, "force applies only to JOB_ACTION_CANCEL, not to %v", r.Action)
	}
	if slices.Contains(r.Selector.GetStates(), almanacv1.JobState_JOB_STATE_RETRYING) {
		return errRetrying("a bulk change, because it includes snoozed jobs")
	}
	return checkKnownFields(r)
}
