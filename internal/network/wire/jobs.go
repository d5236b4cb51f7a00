package wire

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// JobsRequest asks a range's leader for a page of a consumer group's running or retrying events, in
// order of partition and position. It requires the feature level command.JobsLevel.
type JobsRequest struct {
	Topic    base.TopicID
	Group    base.GroupID
	From, To base.Partition // the partitions [From, To), which must all be in one range
	After    base.Position  // in the partition From, the page starts after this position
	Running  bool           // list the running events instead of the retrying ones
	Limit    uint32
}

// Span returns the smallest key span that contains all of the requested partitions.
func (x *JobsRequest) Span() base.Span {
	return (&EventRead{Topic: x.Topic, From: x.From, To: x.To}).Span()
}

// Jobs is the response to a JobsRequest. The leader limits its work for one request, so List can be
// short or empty even though more jobs follow.
type Jobs struct {
	List []Job
	// Next and After are the From and After of the request for the next page. If there is none,
	// Next equals the request's To.
	Next  base.Partition
	After base.Position
}

// Job is an event that a member of a consumer group is processing, or that waits for a retry. Its
// times are Unix milliseconds on the timestamp oracle's clock.
type Job struct {
	Partition base.Partition
	Event     timeline.Event
	Attempt   uint32 // the attempt number of the current or last delivery
	Failures  uint32
	Error     string // the error message of the last failure
	NextMS    int64  // the earliest time of a retrying job's next attempt

	// These fields are set for a running job.
	SinceMS, DeadlineMS int64
	Member              string
}
