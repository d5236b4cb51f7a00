package grpcapi

import (
	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

func attemptMessages(attempts []timeline.Attempt) (list []*almanacv1.JobAttempt) {
	for _, a := range attempts {
		list = append(list, &almanacv1.JobAttempt{
			StartedMs: a.StartedMS, EndedMs: a.EndedMS, Worker: a.Worker,
			Outcome: almanacv1.AttemptOutcome(a.Outcome), Error: a.Error,
		})
	}
	return list
}
