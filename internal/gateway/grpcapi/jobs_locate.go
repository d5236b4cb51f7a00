package grpcapi

import (
	"context"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

// Locate implements almanacv1.JobsServer.
func (s *jobsServer) Locate(
	ctx context.Context, r *almanacv1.JobsLocateRequest,
) (*almanacv1.JobsLocateResponse, error) {
	if r.MessageId == "" {
		return nil, s.status(fault.New(fault.Invalid, "the message ID must not be empty"))
	}
	if err := catalogue.CheckName("group", r.Group); err != nil {
		return nil, s.status(err)
	}
	topics, err := s.topics.readable(ctx, r.Group, r.FromTopic)
	if err != nil {
		return nil, s.status(err)
	}
	reads, next := walkTopics(ctx, topics, func(ctx context.Context, topic string) (hasJob, full bool, err error) {
		found, err := s.jobs.FindJobs(ctx, topic, r.Group, r.MessageId)
		return len(found) > 0, false, err
	})
	resp := &almanacv1.JobsLocateResponse{NextTopic: next}
	for _, read := range reads {
		if read.unavailable {
			resp.UnavailableTopics = append(resp.UnavailableTopics, read.topic)
		}
		if read.value {
			resp.Topics = append(resp.Topics, read.topic)
		}
	}
	return resp, nil
}
