package grpcapi

import (
	"context"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/route/events"
)

// describeByID implements Describe for a request with any_ordering_key.
func (s *recordsServer) describeByID(
	ctx context.Context, q *events.RecordQuery, event *almanacv1.EventRef,
) (*almanacv1.RecordsDescribeResponse, error) {
	if err := completeQuery(q, []*almanacv1.EventRef{event}); err != nil {
		return nil, err
	}
	if event.MessageId == "" || len(event.OrderingKey) > 0 {
		return nil, fault.New(fault.Invalid, "with any_ordering_key, the event must have only a message ID")
	}
	found, err := s.records.FindJobs(ctx, q.Topic, q.Group, event.MessageId)
	if err != nil {
		return nil, err
	}
	resp := new(almanacv1.RecordsDescribeResponse)
	for _, f := range found {
		position := &almanacv1.Position{DueMs: f.Position.DueMS, Sequence: f.Position.Seq}
		resp.Matches = append(resp.Matches, &almanacv1.EventRef{Partition: uint32(f.Partition), Handle: position})
	}
	if len(found) > 0 {
		event = resp.Matches[0]
	}
	records, _, err := s.read(ctx, q, event)
	if err != nil {
		return nil, err
	}
	resp.Record = records[0]
	if len(found) > 0 && resp.Record.Status == almanacv1.JobStatus_JOB_STATUS_UNKNOWN {
		resp.Record.Status = almanacv1.JobStatus(found[0].Status) // Only the job's ID remains.
	}
	return resp, nil
}
