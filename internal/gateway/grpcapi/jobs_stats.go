package grpcapi

import (
	"context"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

// Stats implements almanacv1.JobsServer.
func (s *jobsServer) Stats(ctx context.Context, r *almanacv1.JobsStatsRequest) (*almanacv1.JobsStatsResponse, error) {
	if err := catalogue.CheckName("topic", r.Topic); err != nil {
		return nil, s.status(err)
	}
	admitted := s.memory.Begin()
	defer admitted.Leave()
	if err := admitted.Hold(jobScanBytes); err != nil { // The leaders send the running jobs in pages.
		return nil, s.status(err)
	}
	stats, err := s.jobs.JobStats(ctx, r.Topic, r.Group)
	if err != nil {
		return nil, s.status(err)
	}
	resp := &almanacv1.JobsStatsResponse{
		Pending: stats.Pending, Ready: stats.Ready, Running: stats.Running, Delayed: stats.Delayed(), Dead: stats.Dead,
		OldestReadyMs: stats.OldestReadyMS(),
	}
	if stats.Group.ID != 0 {
		resp.Policy = s.groups.groupMessage(&stats.Group).Policy
	}
	return resp, nil
}
