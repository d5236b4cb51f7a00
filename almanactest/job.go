package almanactest

import (
	"context"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
)

const (
	restTimeout  = time.Minute
	restInterval = 2 * time.Millisecond
)

// AdvanceJob takes a job through its next wake-up. It waits until the job rests, which means that
// it is pending, snoozed or in backoff, and advances to the time when it becomes ready. It returns
// the job's record once the job rests again or has ended. A worker must be running.
func (s *Server) AdvanceJob(topic, group string, event client.EventRef) *almanacv1.JobRecord {
	s.t.Helper()
	ref := &almanacv1.EventRef{MessageId: event.MessageID, OrderingKey: event.OrderingKey, Partition: event.Partition}
	ref.Search = new(!event.Exact)
	if event.Handle != (client.Position{}) {
		ref.Handle = &almanacv1.Position{DueMs: event.Handle.DueMS, Sequence: event.Handle.Sequence}
	}
	request := &almanacv1.RecordsDescribeRequest{Topic: topic, Group: group, Event: ref, Steps: true}
	record := s.awaitRest(request, 0)
	if ended(record) {
		return record
	}
	s.Advance(max(time.UnixMilli(record.NextMs).Sub(s.Now()), 0))
	return s.awaitRest(request, record.NextMs)
}

// Handle is a [client.Handle] with any type of result.
type Handle interface {
	Queue() string
	Event() client.EventRef
}

// AdvanceHandle is [Server.AdvanceJob] for the job of a task or a workflow.
func (s *Server) AdvanceHandle(h Handle) *almanacv1.JobRecord {
	s.t.Helper()
	return s.AdvanceJob(h.Queue(), client.QueueGroup, h.Event())
}

func ended(r *almanacv1.JobRecord) bool {
	return r.GetStatus() >= almanacv1.JobStatus_JOB_STATUS_SUCCEEDED
}

// awaitRest waits until a job has ended, or rests until a time after afterMS.
func (s *Server) awaitRest(request *almanacv1.RecordsDescribeRequest, afterMS int64) *almanacv1.JobRecord {
	s.t.Helper()
	for deadline := time.Now().Add(restTimeout); ; <-time.After(restInterval) {
		record, err := s.client.Records.Describe(context.Background(), request)
		late := time.Now().After(deadline)
		switch {
		case client.ReasonOf(err) == client.ReasonNotFound && !late: // A worker may be creating the group.
		case err != nil:
			s.t.Fatalf("almanactest: %v", err)
		case record.Status == almanacv1.JobStatus_JOB_STATUS_UNKNOWN:
			s.t.Fatalf("almanactest: topic %q has no event %v", request.Topic, request.Event)
		case ended(record) || record.NextMs > afterMS:
			return record
		case late:
			s.t.Fatalf("almanactest: the job still has %v after %v; is its worker running?", record.Status, restTimeout)
		}
	}
}
