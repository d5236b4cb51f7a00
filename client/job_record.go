package client

import (
	"context"
	"slices"
	"sync"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/rpcerr"
	"github.com/almanacdb/almanac/client/internal/transport"
)

// recordCache holds a job's record as it was last loaded. It lacks the attempt's later writes,
// which does no harm, because an attempt uses each name once.
type recordCache struct {
	mu     sync.Mutex // held during a load, so that concurrent steps share the first one
	loaded *almanacv1.JobRecord
}

// load returns the job's record. Only the first call reads it from the cluster.
func (j *job) load() (*almanacv1.JobRecord, error) {
	j.record.mu.Lock()
	defer j.record.mu.Unlock()
	if j.record.loaded != nil {
		return j.record.loaded, nil
	}
	request := &almanacv1.RecordsLoadRequest{
		Topic: j.event.Topic, Group: j.event.group,
		Events: []*almanacv1.EventRef{{Partition: j.event.Partition, Handle: j.event.Position.proto()}},
	}
	response := new(almanacv1.RecordsLoadResponse)
	for len(response.Records) == 0 {
		err := j.sub.c.pool.Persist(j, 0, func(ctx context.Context, s *transport.Server) *Error {
			return s.Unary(ctx, almanacv1.Records_Load_FullMethodName, request, response)
		})
		if ReasonOf(err) == ReasonUnimplemented {
			return nil, errNoRecords()
		}
		if err != nil {
			return nil, err
		}
	}
	if response.Records[0].Status >= almanacv1.JobStatus_JOB_STATUS_SUCCEEDED {
		return nil, j.lose()
	}
	j.record.loaded = response.Records[0]
	return j.record.loaded, nil
}

// reload returns the record with all writes so far.
func (j *job) reload() (*almanacv1.JobRecord, error) {
	j.record.mu.Lock()
	j.record.loaded = nil
	j.record.mu.Unlock()
	return j.load()
}

// write changes the job's record. It retries until ctx ends.
func (j *job) write(ctx context.Context, w *almanacv1.RecordWrite) (outcome almanacv1.RecordOutcome, err error) {
	w.DeliveryId, err = j.deliveryID()
	if err != nil {
		return 0, err
	}
	request := &almanacv1.RecordsWriteRequest{
		Topic: j.event.Topic, Group: j.event.group, Writes: []*almanacv1.RecordWrite{w},
	}
	err = j.sub.c.pool.Persist(ctx, 0, func(ctx context.Context, s *transport.Server) *Error {
		response := new(almanacv1.RecordsWriteResponse)
		switch e := s.Unary(ctx, almanacv1.Records_Write_FullMethodName, request, response); {
		case e != nil:
			return e
		case len(response.Results) != 1:
			return &Error{Reason: ReasonInternal, Message: "the server did not return one result per write"}
		case response.Results[0].Error != nil:
			return rpcerr.FromProto(response.Results[0].Error)
		}
		outcome = response.Results[0].Outcome
		return nil
	})
	if outcome == almanacv1.RecordOutcome_RECORD_OUTCOME_LATE {
		return 0, j.lose()
	}
	if reason := ReasonOf(err); reason == ReasonTooLarge || reason == ReasonInvalid {
		return 0, unstorable(err)
	}
	return outcome, err
}

// deliveryID returns the ID of the event's latest delivery, which a new leader may have repeated.
func (j *job) deliveryID() (string, error) {
	j.sub.mu.Lock()
	defer j.sub.mu.Unlock()
	d := j.sub.inbox.deliveryOf(j.event)
	if d == nil {
		return "", j.lose()
	}
	if d.DeliveryID == "" {
		return "", errNoRecords()
	}
	return d.DeliveryID, nil
}

// requireRecords fails if the cluster is below feature level 6.
func (s *Subscription) requireRecords() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if !s.session.KeepsUntilDeadline() {
		return errNoRecords()
	}
	return nil
}

func errNoRecords() *Error {
	return &Error{
		Reason:  ReasonUnimplemented,
		Message: "the steps and results of jobs need feature level 6, which the cluster lacks",
		Remedy:  rpcerr.RemedyFinalize,
	}
}

// stepKind says which function has stored a name.
type stepKind string

const (
	kindStep  stepKind = "step"
	kindSleep stepKind = "sleep"
	kindWait  stepKind = "wait"
)

var stepKinds = map[almanacv1.StepState]stepKind{
	almanacv1.StepState_STEP_STATE_DONE:      kindStep,
	almanacv1.StepState_STEP_STATE_SLEEPING:  kindSleep,
	almanacv1.StepState_STEP_STATE_SLEPT:     kindSleep,
	almanacv1.StepState_STEP_STATE_WAITING:   kindWait,
	almanacv1.StepState_STEP_STATE_SIGNALLED: kindWait,
	almanacv1.StepState_STEP_STATE_TIMED_OUT: kindWait,
}

// findStep returns the entry with a name, or nil. It fails if the entry is of another kind.
func findStep(list []*almanacv1.JobStep, kind stepKind, name string) (*almanacv1.JobStep, error) {
	i := slices.IndexFunc(list, func(s *almanacv1.JobStep) bool { return s.Name == name })
	if i < 0 {
		return nil, nil
	}
	if stored := stepKinds[list[i].State]; stored != kind {
		return nil, rpcerr.Invalid("cannot use the name %q for a %s: the job has stored it as a %s", name, kind, stored)
	}
	return list[i], nil
}
