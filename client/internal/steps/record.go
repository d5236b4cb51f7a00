// Package steps stores the steps, progress and result of a job in its record. Each attempt has a
// [Record], whose [Entry.Store] stores a step, and a [Gate], which decides when the attempt must
// stop. Values are bytes here; package client encodes them.
package steps

import (
	"context"
	"errors"
	"slices"
	"sync"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/rpcerr"
	"github.com/almanacdb/almanac/client/internal/transport"
	"github.com/almanacdb/almanac/client/internal/wire"
)

// Job is one attempt to run a job, and the context of its handler.
type Job interface {
	context.Context
	// DeliveryID returns the ID of the job's latest delivery, or fails if the worker has lost that.
	DeliveryID() (string, error)
	// Lose ends the attempt because the cluster has, and returns the error for its calls.
	Lose() error
	// Advanced is called when the job has stored a new name.
	Advanced()
}

// Record holds a job's record as it was last loaded. It lacks the attempt's later writes,
// which does no harm, because an attempt uses each name once.
type Record struct {
	Job          Job
	Pool         *transport.Pool
	Requests     *Requests
	Topic, Group string
	Event        wire.EventID

	mu     sync.Mutex // held during a load, so that concurrent steps share the first one
	loaded *almanacv1.JobRecord
}

// Load returns the record of a task, or [ErrStoredWait]. Only the first call reads it from the
// cluster.
func (r *Record) Load() (*almanacv1.JobRecord, error) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.loaded != nil {
		return r.loaded, nil
	}
	record, err := r.Read(r.Job, false)
	if err != nil {
		return nil, err
	}
	if slices.ContainsFunc(record.Steps, isWait) {
		return nil, ErrStoredWait
	}
	r.loaded = record
	return record, nil
}

// Read returns the job's current record or its summary. It retries until ctx ends.
func (r *Record) Read(ctx context.Context, summary bool) (*almanacv1.JobRecord, error) {
	event := &almanacv1.EventRef{Partition: r.Event.Partition, Handle: r.Event.Position()}
	var record *almanacv1.JobRecord
	for record == nil {
		err := r.Pool.Persist(ctx, 0, func(ctx context.Context, s *transport.Server) (e *rpcerr.Error) {
			record, e = r.Requests.load(ctx, loadTarget{r.target(ctx, s), summary}, event)
			return e
		})
		if err != nil {
			return nil, err
		}
	}
	if record.Status >= almanacv1.JobStatus_JOB_STATUS_SUCCEEDED {
		return nil, r.Job.Lose()
	}
	return record, nil
}

// reload returns the record with all writes so far.
func (r *Record) reload() (*almanacv1.JobRecord, error) {
	r.mu.Lock()
	r.loaded = nil
	r.mu.Unlock()
	return r.Load()
}

// Write changes the job's record. It retries until ctx ends. The caller must not reuse w.
func (r *Record) Write(ctx context.Context, w *almanacv1.RecordWrite) (outcome almanacv1.RecordOutcome, err error) {
	w.DeliveryId, err = r.Job.DeliveryID()
	if err != nil {
		return 0, err
	}
	err = r.Pool.Persist(ctx, 0, func(ctx context.Context, s *transport.Server) *rpcerr.Error {
		result, e := r.Requests.write(ctx, r.target(ctx, s), w)
		if e != nil {
			return e
		}
		if result.Error != nil {
			return rpcerr.FromProto(result.Error)
		}
		outcome = result.Outcome
		return nil
	})
	if outcome == almanacv1.RecordOutcome_RECORD_OUTCOME_LATE {
		return 0, r.Job.Lose()
	}
	if reason := rpcerr.ReasonOf(err); reason == rpcerr.ReasonTooLarge || reason == rpcerr.ReasonInvalid {
		return 0, Unstorable(err)
	}
	return outcome, err
}

// unstorableError says that the job's record cannot take a write. A retry would only repeat the
// effects that precede the write, so the job becomes a dead letter.
type unstorableError struct{ error }

func (e *unstorableError) Unwrap() error { return e.error }

// Unstorable marks an error as one that must make its job a dead letter.
func Unstorable(err error) error { return &unstorableError{err} }

// IsUnstorable reports whether err wraps an error of Unstorable.
func IsUnstorable(err error) bool {
	_, ok := errors.AsType[*unstorableError](err)
	return ok
}
