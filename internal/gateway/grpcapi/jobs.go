package grpcapi

import (
	"bytes"
	"cmp"
	"context"
	"encoding/binary"
	"time"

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

const (
	defaultJobsLimit = 100
	// jobScanBudget is how long one call reads jobs before it responds with a token.
	jobScanBudget = time.Second
	// jobScanBytes is the memory of one call: a range's page, the response and its encoding.
	jobScanBytes = 3 * timeline.MaxPageBytes
)

// Jobs is the part of events.Groups that the Jobs service uses.
type Jobs interface {
	Jobs(ctx context.Context, q *events.JobQuery, take func(*events.Job) bool) (*events.JobMark, error)
	CountJobs(ctx context.Context, q *events.JobQuery, byError bool) (events.JobCounts, error)
	JobStats(ctx context.Context, topic, group string) (events.JobStats, error)
	FindJobs(ctx context.Context, topic, group, id string) ([]events.Record, error)
	ChangeJobs(ctx context.Context, c *events.JobChange) (events.JobsChanged, error)
	Retry(ctx context.Context, topic, name string, ref *events.Ref) error
	Cancelling(ctx context.Context, topic, group string, refs []events.Ref) (indexes []int, err error)
}

// jobsServer is the Jobs service.
type jobsServer struct {
	almanacv1.UnsafeJobsServer
	*errorEncoder
	jobs   Jobs
	groups *groupsServer
	topics *topicWalker
	memory *admission.MemoryLimiter
	now    func() time.Time
}

// List implements almanacv1.JobsServer.
func (s *jobsServer) List(ctx context.Context, r *almanacv1.JobsListRequest) (*almanacv1.JobsListResponse, error) {
	resp, err := s.list(ctx, r)
	return resp, s.status(err)
}

func (s *jobsServer) list(ctx context.Context, r *almanacv1.JobsListRequest) (*almanacv1.JobsListResponse, error) {
	q, err := listQuery(r)
	if err != nil {
		return nil, err
	}
	onlyEnded := len(q.States) == 1 && (q.States[0] == events.JobDead || q.States[0].InRecords())
	if r.NewestFirst && !onlyEnded {
		return nil, fault.New(fault.Invalid, "only dead, succeeded or expired jobs can be listed newest first")
	}
	admitted := s.memory.Begin()
	defer admitted.Leave()
	if err := admitted.Hold(jobScanBytes); err != nil {
		return nil, err
	}
	limit := int(min(cmp.Or(r.Limit, defaultJobsLimit), timeline.MaxPageEvents))
	q.Expected, q.NewestFirst = limit, r.NewestFirst
	resp, size := &almanacv1.JobsListResponse{}, 0
	var workflows []*almanacv1.Job
	var workflowRefs []events.Ref
	next, err := s.jobs.Jobs(ctx, q, func(j *events.Job) bool {
		m := jobMessage(j, r)
		size += proto.Size(m)
		if len(resp.Jobs) == limit || (len(resp.Jobs) > 0 && size > timeline.MaxPageBytes) {
			return false
		}
		resp.Jobs = append(resp.Jobs, m)
		if timeline.IsWorkflow(j.Event.Headers) {
			workflows = append(workflows, m)
			workflowRefs = append(workflowRefs,
				events.Ref{Partition: j.Partition, Ref: timeline.Ref{Position: j.Event.Position}})
		}
		return true
	})
	resp.Token = jobToken(next)
	if err != nil || len(workflows) == 0 {
		return resp, err
	}
	cancelling, err := s.jobs.Cancelling(ctx, q.Topic, q.Group, workflowRefs)
	for _, i := range cancelling {
		workflows[i].Cancelling = true
	}
	return resp, err
}

// listQuery converts a request that has either a selector, or a state and an optional error.
func listQuery(r *almanacv1.JobsListRequest) (*events.JobQuery, error) {
	if r.Selector != nil {
		if r.State != almanacv1.JobState_JOB_STATE_UNSPECIFIED || r.Error != nil {
			return nil, fault.New(fault.Invalid, "a selector cannot be combined with the fields state and error")
		}
		return jobQuery(r, r.Selector)
	}
	if r.State < almanacv1.JobState_JOB_STATE_RUNNING || r.State > almanacv1.JobState_JOB_STATE_DEAD {
		return nil, fault.New(fault.Invalid,
			"the state must be JOB_STATE_RUNNING, JOB_STATE_RETRYING or JOB_STATE_DEAD, not %v", r.State).
			WithRemedy("use a selector for the other states")
	}
	q, err := jobQuery(r, &almanacv1.JobSelector{States: []almanacv1.JobState{r.State}})
	q.Error = r.Error
	q.Budget = 0 // these callers do not expect an empty page before the last one
	return q, err
}

// jobsRequest is a request for a page of a group's jobs.
type jobsRequest interface {
	topicRequest
	GetGroup() string
	GetToken() []byte
}

func jobQuery(r jobsRequest, m *almanacv1.JobSelector) (*events.JobQuery, error) {
	from, tokenErr := jobMarkOf(r.GetToken())
	selector, selectorErr := selectorOf(m)
	q := &events.JobQuery{
		Topic: r.GetTopic(), Group: r.GetGroup(), Selector: selector, From: from, Budget: jobScanBudget,
	}
	return q, cmp.Or(catalogue.CheckName("topic", q.Topic), tokenErr, selectorErr)
}

func jobMessage(j *events.Job, r *almanacv1.JobsListRequest) *almanacv1.Job {
	e := storedEvent(&timeline.Listed{Event: j.Event, Partition: j.Partition, State: timeline.Due})
	if j.State == events.JobPending {
		e.State = almanacv1.EventState_EVENT_STATE_PENDING
	}
	if r.PayloadBytes > 0 && uint64(len(e.Payload)) > uint64(r.PayloadBytes) {
		e.Payload = e.Payload[:r.PayloadBytes]
	}
	// Copy the slices, because each of them would keep a range's whole page in memory.
	e.Payload, e.OrderingKey = bytes.Clone(e.Payload), bytes.Clone(e.OrderingKey)
	for _, h := range e.Headers {
		h.Value = bytes.Clone(h.Value)
	}
	m := &almanacv1.Job{
		Event: e, State: almanacv1.JobState(j.State), Attempt: j.Attempt, Failures: j.Failures, Error: j.Error,
		SinceMs: j.SinceMS, DeadlineMs: j.DeadlineMS, Member: j.Member, NextAttemptMs: j.NextMS, Number: j.Number,
		FailedMs: j.FailedMS, EndedMs: j.EndedMS, BlocksKey: j.BlocksKey,
	}
	if j.State == events.JobDead {
		m.DiedMs = j.FailedMS
	}
	return m
}

func jobToken(m *events.JobMark) []byte {
	if m == nil {
		return nil
	}
	b := codec.AppendPosition([]byte{byte(m.Source)}, m.After)
	b = codec.AppendNumbers(b, uint64(m.Topic), uint64(m.Group), uint64(m.Partition), m.Number)
	if m.EndMS == 0 && len(m.Below) == 0 {
		return b // a node of an earlier release can continue this listing
	}
	b = binary.AppendVarint(b, m.EndMS)
	b = codec.AppendBool(b, m.Previewed)
	b = binary.AppendUvarint(b, uint64(len(m.Below)))
	return codec.AppendNumbers(b, m.Below...)
}

func jobMarkOf(token []byte) (m events.JobMark, err error) {
	if len(token) == 0 {
		return m, nil
	}
	d := codec.NewReader(token)
	m = events.JobMark{
		Source: events.JobSource(d.Byte()), After: d.Position(), Topic: base.TopicID(d.Uvarint()),
		Group: base.GroupID(d.Uvarint()), Partition: base.Partition(d.Uint32()), Number: d.Uvarint(),
	}
	if d.Len() > 0 {
		m.EndMS = d.Varint()
		m.Previewed = d.Bool()
		m.Below = codec.List(&d, 1, func(d *codec.Reader, n *uint64) { *n = d.Uvarint() })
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

// Count implements almanacv1.JobsServer.
func (s *jobsServer) Count(ctx context.Context, r *almanacv1.JobsCountRequest) (*almanacv1.JobsCountResponse, error) {
	q, err := jobQuery(r, r.Selector)
	if err := cmp.Or(err, rejectSucceeded(r.Selector)); err != nil {
		return nil, s.status(err)
	}
	admitted := s.memory.Begin()
	defer admitted.Leave()
	if err := admitted.Hold(jobScanBytes); err != nil {
		return nil, s.status(err)
	}
	counts, err := s.jobs.CountJobs(ctx, q, r.ByError)
	resp := &almanacv1.JobsCountResponse{Count: counts.Jobs, Snoozed: counts.Snoozed, Token: jobToken(counts.Next)}
	for pattern, g := range counts.Errors {
		resp.Errors = append(resp.Errors,
			&almanacv1.JobErrorGroup{Pattern: pattern, Count: g.Jobs, Example: g.Example, LastFailedMs: g.LastFailedMS})
	}
	return resp, s.status(err)
}
