package grpcapi

import (
	"cmp"
	"context"
	"maps"
	"slices"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/route/events"
)

// Change implements almanacv1.JobsServer.
func (s *jobsServer) Change(
	ctx context.Context, r *almanacv1.JobsChangeRequest,
) (*almanacv1.JobsChangeResponse, error) {
	q, err := jobQuery(r, r.Selector)
	if err := cmp.Or(err, rejectSucceeded(r.Selector), checkJobChange(r)); err != nil {
		return nil, s.status(err)
	}
	admitted := s.memory.Begin()
	defer admitted.Leave()
	if err := admitted.Hold(jobScanBytes); err != nil {
		return nil, s.status(err)
	}
	result, err := s.jobs.ChangeJobs(ctx, &events.JobChange{
		JobQuery: *q, Action: events.JobAction(r.Action), DryRun: r.DryRun, Rate: int(r.Rate), Force: r.Force,
	})
	resp := &almanacv1.JobsChangeResponse{
		Changed: result.Changed, Cancelling: result.Cancelling,
		Token: jobToken(result.Next), StartToken: jobToken(result.Start),
	}
	for _, reason := range slices.Sorted(maps.Keys(result.Left)) {
		resp.Left = append(resp.Left, &almanacv1.JobsLeft{Reason: reason, Count: result.Left[reason]})
	}
	return resp, s.status(err)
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
