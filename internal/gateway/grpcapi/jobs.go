package grpcapi

import (
	"bytes"
	"cmp"
	"context"

	"google.golang.org/protobuf/proto"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/admission"
	"github.com/almanacdb/almanac/internal/route/events"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

const defaultJobsLimit = 100

// Jobs is the part of events.Groups that the Jobs service uses.
type Jobs interface {
	Jobs(ctx context.Context, q *events.JobQuery, found func(*events.Job) bool) error
	Retry(ctx context.Context, topic, name string, ref *events.Ref) error
}

// jobsServer is the Jobs service.
type jobsServer struct {
	almanacv1.UnsafeJobsServer
	*errorEncoder
	jobs   Jobs
	memory *admission.MemoryLimiter
}

// List implements almanacv1.JobsServer.
func (s *jobsServer) List(ctx context.Context, r *almanacv1.JobsListRequest) (*almanacv1.JobsListResponse, error) {
	resp, err := s.list(ctx, r)
	return resp, s.status(err)
}

func (s *jobsServer) list(ctx context.Context, r *almanacv1.JobsListRequest) (*almanacv1.JobsListResponse, error) {
	from, err := jobMarkOf(r.Token)
	if err := cmp.Or(catalogue.CheckName("topic", r.Topic), err); err != nil {
		return nil, err
	}
	if r.State < almanacv1.JobState_JOB_STATE_RUNNING || r.State > almanacv1.JobState_JOB_STATE_DEAD {
		return nil, fault.New(fault.Invalid,
			"the state must be JOB_STATE_RUNNING, JOB_STATE_RETRYING or JOB_STATE_DEAD, not %v", r.State)
	}
	admitted := s.memory.Begin()
	defer admitted.Leave()
	if err := admitted.Hold(3 * timeline.MaxPageBytes); err != nil { // a range's page, the response and its encoding
		return nil, err
	}
	limit := int(min(cmp.Or(r.Limit, defaultJobsLimit), timeline.MaxPageEvents))
	// One more job than the limit shows whether another page follows.
	q := &events.JobQuery{
		Topic: r.Topic, Group: r.Group, State: events.JobState(r.State), Error: r.Error, From: from, Limit: limit + 1,
	}
	resp, size := &almanacv1.JobsListResponse{}, 0
	err = s.jobs.Jobs(ctx, q, func(j *events.Job) bool {
		m := jobMessage(j, r)
		if size += proto.Size(m); len(resp.Jobs) == limit || len(resp.Jobs) > 0 && size > timeline.MaxPageBytes {
			resp.Token = jobToken(from)
			return false
		}
		resp.Jobs, from = append(resp.Jobs, m), j.Next
		return true
	})
	return resp, err
}

func jobMessage(j *events.Job, r *almanacv1.JobsListRequest) *almanacv1.Job {
	e := storedEvent(&timeline.Listed{Event: j.Event, Partition: j.Partition, State: timeline.Due})
	if r.PayloadBytes > 0 && uint64(len(e.Payload)) > uint64(r.PayloadBytes) {
		e.Payload = e.Payload[:r.PayloadBytes]
	}
	// Copy the slices, because each of them would keep a range's whole page in memory.
	e.Payload, e.OrderingKey = bytes.Clone(e.Payload), bytes.Clone(e.OrderingKey)
	for _, h := range e.Headers {
		h.Value = bytes.Clone(h.Value)
	}
	return &almanacv1.Job{
		Event: e, State: r.State, Attempt: j.Attempt, Failures: j.Failures, Error: j.Error, SinceMs: j.SinceMS,
		DeadlineMs: j.DeadlineMS, Member: j.Member, NextAttemptMs: j.NextMS, DiedMs: j.DiedMS, Number: j.Number,
	}
}

func jobToken(m events.JobMark) []byte {
	return codec.AppendNumbers(codec.AppendPosition([]byte{byte(m.State)}, m.After),
		uint64(m.Topic), uint64(m.Group), uint64(m.Partition), m.Number)
}

func jobMarkOf(token []byte) (m events.JobMark, err error) {
	if len(token) == 0 {
		return m, nil
	}
	d := codec.NewReader(token)
	m = events.JobMark{
		State: events.JobState(d.Byte()), After: d.Position(), Topic: base.TopicID(d.Uvarint()),
		Group: base.GroupID(d.Uvarint()), Partition: base.Partition(d.Uint32()), Number: d.Uvarint(),
	}
	if err := d.End("a token"); err != nil || m.Topic == 0 || m.After.DueMS < 0 {
		return m, fault.New(fault.Invalid, "the page token is invalid").
			WithRemedy("use the token of an earlier response, or omit it to start from the beginning")
	}
	return m, nil
}

// Retry implements almanacv1.JobsServer.
func (s *jobsServer) Retry(ctx context.Context, r *almanacv1.JobsRetryRequest) (*almanacv1.JobsRetryResponse, error) {
	ref, err := eventRef(r.Event)
	if err = cmp.Or(catalogue.CheckName("topic", r.Topic), err); err == nil {
		err = s.jobs.Retry(ctx, r.Topic, r.Group, &ref)
	}
	return &almanacv1.JobsRetryResponse{}, s.status(err)
}
