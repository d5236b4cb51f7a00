package grpcapi

import (
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/hex"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/admission"
	"github.com/almanacdb/almanac/internal/route/events"
	"github.com/almanacdb/almanac/internal/route/subscription"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/rbac"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// Records is the part of events.Gateway that the Records service uses.
type Records interface {
	WriteRecords(ctx context.Context, writes []*events.RecordWrite)
	SendSignal(ctx context.Context, id base.RequestID, topic string, s *events.Signal) (timeline.Outcome, error)
	ReadRecords(ctx context.Context, q *events.RecordQuery) (events.Records, error)
	FindJobs(ctx context.Context, topic, group, id string) ([]events.Record, error)
	StreamEndedJobs(
		ctx context.Context, q *events.RecordQuery, memory *admission.MemoryLimiter, send func(events.Records) error,
	) error
	WakeAfterChildren(suspension *timeline.RecordWrite, calls []events.Children, memory *admission.MemoryLimiter)
}

// recordsServer is the Records service.
type recordsServer struct {
	almanacv1.UnsafeRecordsServer
	*errorEncoder
	records    Records
	deliveries *eventsServer
}

const maxJobsPerRequest = 1000

func checkJobCount(n int) error {
	if n == 0 {
		return fault.New(fault.Invalid, "the request must name at least one job")
	}
	if n > maxJobsPerRequest {
		return fault.New(fault.TooLarge, "%d jobs in one request exceed the limit of %d", n, maxJobsPerRequest).
			WithRemedy("use several requests")
	}
	return nil
}

// Load implements almanacv1.RecordsServer.
func (s *recordsServer) Load(
	ctx context.Context, r *almanacv1.RecordsLoadRequest,
) (*almanacv1.RecordsLoadResponse, error) {
	q := &events.RecordQuery{
		Topic: r.Topic, Group: r.Group, Entries: !r.Summary, CountSignals: r.Summary, ExactTime: true,
	}
	records, _, err := s.read(ctx, q, r.Events...)
	return &almanacv1.RecordsLoadResponse{Records: records}, s.status(err)
}

// Describe implements almanacv1.RecordsServer.
func (s *recordsServer) Describe(
	ctx context.Context, r *almanacv1.RecordsDescribeRequest,
) (*almanacv1.RecordsDescribeResponse, error) {
	q := &events.RecordQuery{Topic: r.Topic, Group: r.Group, Entries: r.Steps, Running: true, Explain: true}
	if r.AnyOrderingKey {
		resp, err := s.describeByID(ctx, q, r.Event)
		return resp, s.status(err)
	}
	records, _, err := s.read(ctx, q, r.Event)
	if err != nil {
		return nil, s.status(err)
	}
	return &almanacv1.RecordsDescribeResponse{Record: records[0]}, nil
}

// describeRecordGrants keeps the steps of a job from those who may only start it.
func describeRecordGrants(r *almanacv1.RecordsDescribeRequest) ([]rbac.Grant, error) {
	if r.GetSteps() {
		return []rbac.Grant{rbac.OnTopic(rbac.Inspect, r.GetTopic())}, nil
	}
	return []rbac.Grant{rbac.OnTopic(rbac.Track, r.GetTopic())}, nil
}

// Await implements almanacv1.RecordsServer.
func (s *recordsServer) Await(
	ctx context.Context, r *almanacv1.RecordsAwaitRequest,
) (*almanacv1.RecordsAwaitResponse, error) {
	q, err := awaitQuery(r)
	if err != nil {
		return nil, s.status(err)
	}
	ctx, done := s.deliveries.authorizer.Watch(ctx, almanacv1.Records_Await_FullMethodName,
		rbac.OnTopic(rbac.Track, r.Topic))
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	defer context.AfterFunc(s.deliveries.stopping, cancel)()
	records, incomplete, err := s.read(ctx, q, r.Events...)
	if denied := done(); denied != nil {
		return nil, s.status(denied)
	}
	if len(records) == 0 && s.deliveries.stopping.Err() != nil {
		err = errStopping()
	}
	return &almanacv1.RecordsAwaitResponse{Records: records, Incomplete: incomplete}, s.status(err)
}

// AwaitAll implements almanacv1.RecordsServer.
func (s *recordsServer) AwaitAll(r *almanacv1.RecordsAwaitRequest, stream almanacv1.Records_AwaitAllServer) error {
	return s.status(s.awaitAll(r, stream))
}

func (s *recordsServer) awaitAll(r *almanacv1.RecordsAwaitRequest, stream almanacv1.Records_AwaitAllServer) error {
	if r.AwaitAttempts {
		return fault.New(fault.Invalid, "AwaitAll does not support await_attempts").WithRemedy("call Await")
	}
	q, err := awaitQuery(r)
	if err != nil {
		return err
	}
	if err := completeQuery(q, r.Events); err != nil {
		return err
	}
	ctx, cancel := s.deliveries.untilIsolated(stream.Context())
	defer cancel()
	defer context.AfterFunc(s.deliveries.stopping, cancel)()
	err = s.records.StreamEndedJobs(ctx, q, s.deliveries.memory.Part(), func(found events.Records) error {
		return stream.Send(&almanacv1.RecordsAwaitResponse{Records: recordMessages(found, q)})
	})
	if s.deliveries.stopping.Err() != nil {
		return errStopping()
	}
	// A revoked permission cancels ctx, and must not look like the end of the wait.
	return subscription.IsolationOr(ctx, cmp.Or(err, ctx.Err()))
}

func awaitQuery(r *almanacv1.RecordsAwaitRequest) (*events.RecordQuery, error) {
	wait, err := waitOf(r.WaitMs)
	if err != nil {
		return nil, err
	}
	if r.AwaitAttempts && wait != 0 {
		return nil, fault.New(fault.Invalid, "with await_attempts, wait_ms must be 0")
	}
	return &events.RecordQuery{
		Topic: r.Topic, Group: r.Group, OnlyEnded: true, Wait: wait, AwaitAttempts: r.AwaitAttempts,
	}, nil
}

// completeQuery validates a query, and adds its jobs.
func completeQuery(q *events.RecordQuery, refs []*almanacv1.EventRef) (err error) {
	err = cmp.Or(catalogue.CheckName("topic", q.Topic), catalogue.CheckName("group", q.Group), checkJobCount(len(refs)))
	if err != nil {
		return err
	}
	q.Events = make([]events.Ref, len(refs))
	for i, m := range refs {
		q.Events[i], err = eventRef(m)
		if err != nil {
			return err
		}
	}
	return nil
}

func (s *recordsServer) read(
	ctx context.Context, q *events.RecordQuery, refs ...*almanacv1.EventRef,
) (records []*almanacv1.JobRecord, incomplete bool, err error) {
	if err := completeQuery(q, refs); err != nil {
		return nil, false, err
	}
	ctx, cancel := s.deliveries.untilIsolated(ctx)
	defer cancel()
	found, err := s.records.ReadRecords(ctx, q)
	if len(found.List) == 0 {
		return nil, found.Incomplete, subscription.IsolationOr(ctx, err)
	}
	return recordMessages(found, q), found.Incomplete, nil
}

func recordMessages(found events.Records, q *events.RecordQuery) (list []*almanacv1.JobRecord) {
	for i := range found.List {
		list = append(list, recordMessage(&found.List[i], q, found.NowMS))
	}
	return list
}

func recordMessage(r *events.Record, q *events.RecordQuery, nowMS int64) *almanacv1.JobRecord {
	m := &almanacv1.JobRecord{
		Index: uint32(r.Index), Status: almanacv1.JobStatus(r.Status), Progress: r.Progress,
		Error: r.Error, Failures: r.Failures, NextMs: r.NextMS, EndedMs: r.EndedMS, NowMs: nowMS,
		Steps: stepMessages(r.Steps), Signals: stepMessages(r.Signals),
		Cancelling: r.Cancelling, SignalCount: r.SignalCount, Expired: r.Expired,
		Attempts: attemptMessages(r.Attempts), WaitsFor: almanacv1.WaitReason(r.WaitsFor),
	}
	if r.HasResult {
		m.Result = append([]byte{}, r.Result...)
	}
	if !r.Status.Ended() {
		m.Key = jobKey(r, q)
	}
	return m
}

// jobKey derives the start of a job's idempotency keys. Outside services store them, so this must
// never change. It uses no IDs, which a restore replaces. The event's revision tells clusters
// apart. A seed identifies the job instead, so that a republished child keeps its keys.
func jobKey(r *events.Record, q *events.RecordQuery) string {
	var b []byte
	if r.Seed == "" {
		b = codec.AppendNumbers(b, uint64(r.Revision), uint64(r.Partition))
		b = codec.AppendPosition(b, r.Position)
	} else {
		const noRevision = 0
		b = codec.AppendBytes(append(b, noRevision), r.Seed)
	}
	b = codec.AppendBytes(b, q.Topic)
	sum := sha256.Sum256(append(b, q.Group...))
	return hex.EncodeToString(sum[:12])
}

func stepMessages(entries []timeline.Entry) (list []*almanacv1.JobStep) {
	for _, e := range entries {
		list = append(list, &almanacv1.JobStep{
			Name: e.Name, State: almanacv1.StepState(e.State), Value: e.Value, AtMs: e.AtMS, UntilMs: e.UntilMS,
		})
	}
	return list
}
