package client

import (
	"context"
	"errors"
	"fmt"
	"net/url"
	"strings"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/rpcerr"
)

// Handle refers to a job of a task or a workflow with the result R.
type Handle[R any] struct {
	c              *Client
	queue, id, key string
	duplicate      bool
	// mayLag means that the ID can still name an earlier job, until the relay has applied the row.
	mayLag bool
}

// ParseHandle rebuilds a handle from its string, which may come from a client in any language.
func ParseHandle[R any](c *Client, s string) (Handle[R], error) {
	parts := strings.Split(s, "/")
	valid := len(parts) == 2 || len(parts) == 3
	var fields [3]string
	for i := 0; valid && i < len(parts); i++ {
		var err error
		fields[i], err = url.PathUnescape(parts[i])
		valid = err == nil && fields[i] != ""
	}
	if !valid {
		return Handle[R]{}, rpcerr.Invalid(
			"the handle %q must be QUEUE/ID or QUEUE/ID/KEY, with percent-encoded parts", s)
	}
	return Handle[R]{c: c, queue: fields[0], id: fields[1], key: fields[2]}, nil
}

// String returns the text that [ParseHandle] accepts.
func (h Handle[R]) String() string {
	s := url.QueryEscape(h.queue) + "/" + url.QueryEscape(h.id)
	if h.key != "" {
		s += "/" + url.QueryEscape(h.key)
	}
	return strings.ReplaceAll(s, "+", "%20")
}

// MarshalText implements [encoding.TextMarshaler], so that a step can store a handle.
func (h Handle[R]) MarshalText() ([]byte, error) {
	if h.queue == "" {
		return nil, nil
	}
	return []byte(h.String()), nil
}

// UnmarshalText implements [encoding.TextUnmarshaler]. The handle then uses the client of the job
// that calls it. Outside a job, use [ParseHandle].
func (h *Handle[R]) UnmarshalText(text []byte) (err error) {
	*h = Handle[R]{}
	if len(text) > 0 {
		*h, err = ParseHandle[R](nil, string(text))
	}
	return err
}

func (h Handle[R]) client(ctx context.Context) (*Client, error) {
	if h.c != nil {
		return h.c, nil
	}
	if j, ok := ctx.Value(jobKey{}).(*job); ok && h.queue != "" {
		return j.sub.c, nil
	}
	return nil, rpcerr.Invalid("the handle %q has no client; rebuild it with ParseHandle", h)
}

// Duplicate reports whether the queue has dropped the job because its ID was taken. The handle then
// refers to the earlier job. Only an enqueue outside a transaction can tell; in an Almanac
// transaction, use [Tx.OnCommit]. A stored handle does not remember it.
func (h Handle[R]) Duplicate() bool { return h.duplicate }

// Queue returns the name of the job's queue, which is its topic.
func (h Handle[R]) Queue() string { return h.queue }

// Event identifies the job for calls such as [Tx.SendSignal] and [Events.Reschedule].
func (h Handle[R]) Event() EventRef {
	return EventRef{MessageID: h.id, OrderingKey: []byte(h.key), Exact: true}
}

// Result is like the function [Result], but also waits while the job is unknown, because it may
// still be in a transaction. Only ctx ends the wait for a job that was rolled back or is past
// its retention.
//
// It fails with ReasonInvalid if the handle comes from an enqueue with both an ID and a Database.
func (h Handle[R]) Result(ctx context.Context) (R, error) {
	var zero R
	if h.mayLag {
		return zero, &Error{
			Reason: ReasonInvalid,
			Message: fmt.Sprintf("cannot wait for the job %s, because its ID may name an earlier job "+
				"while it is in the outbox", h),
			Remedy: "enqueue it without an ID; or if the ID is new, rebuild the handle with ParseHandle",
		}
	}
	c, err := h.client(ctx)
	if err != nil {
		return zero, err
	}
	for n := 0; ; n++ {
		result, err := Result[R](ctx, c, h.queue, QueueGroup, h.Event())
		e, ok := errors.AsType[*JobError](err)
		if ok {
			e.Job = h.String()
		}
		unknownJob := ok && e.Status == almanacv1.JobStatus_JOB_STATUS_UNKNOWN
		if !unknownJob && ReasonOf(err) != ReasonNotFound {
			return result, err
		}
		if ended := c.pool.Pause(ctx, n, &Error{Message: err.Error()}); ended != nil {
			return result, ended
		}
	}
}

// Describe is like [Handle.State], but returns the API's message.
func (h Handle[R]) Describe(ctx context.Context) (*almanacv1.JobRecord, error) {
	c, err := h.client(ctx)
	if err != nil {
		return nil, err
	}
	event := h.Event()
	request := &almanacv1.RecordsDescribeRequest{Topic: h.queue, Group: QueueGroup, Event: event.proto()}
	record, err := c.Records.Describe(ctx, request)
	if ReasonOf(err) == ReasonNotFound {
		return &almanacv1.JobRecord{Status: almanacv1.JobStatus_JOB_STATUS_UNKNOWN}, nil
	}
	return record, err
}

// SendSignal is [Events.SendSignal] for the job.
func (h Handle[R]) SendSignal(ctx context.Context, name string, value any) (SignalOutcome, error) {
	c, err := h.client(ctx)
	if err != nil {
		return "", err
	}
	outcome, err := c.Events.SendSignal(ctx, h.queue, h.Event(), name, value)
	return outcome, explainMissingJob(err, "SendSignalIn")
}

// SendSignalIn signals the job when a PostgreSQL transaction commits. Unlike SendSignal, it also
// reaches a job that is still in the outbox.
func (h Handle[R]) SendSignalIn(ctx context.Context, db Database, name string, value any) error {
	if err := checkSignal(ctx, name); err != nil {
		return err
	}
	r, err := signalRequest(h.queue, new(h.Event()), name, value)
	if err != nil {
		return err
	}
	return db.exec(ctx, signalSQL, h.queue, h.id, name, string(r.Value), h.key)
}

// Cancel is [Events.Cancel] for the job.
func (h Handle[R]) Cancel(ctx context.Context) (EventAnswer, error) { return h.cancel(ctx, false) }

// ForceCancel is [Events.ForceCancel] for the job.
func (h Handle[R]) ForceCancel(ctx context.Context) (EventAnswer, error) { return h.cancel(ctx, true) }

func (h Handle[R]) cancel(ctx context.Context, force bool) (EventAnswer, error) {
	c, err := h.client(ctx)
	if err != nil {
		return "", err
	}
	changes, err := c.Events.cancel(ctx, h.queue, []EventRef{h.Event()}, force)
	if err != nil {
		return "", explainMissingJob(err, "CancelIn")
	}
	if changes[0].Answer == AnswerNotFound {
		c.warnOnce(fmt.Sprintf("Cancel has found no job in queue %q; %s", h.queue, outboxHint("CancelIn")))
	}
	return changes[0].Answer, nil
}

// CancelIn cancels the job when a PostgreSQL transaction commits. Unlike Cancel, it also reaches a
// job that is still in the outbox.
func (h Handle[R]) CancelIn(ctx context.Context, db Database) error {
	noteCancels(ctx, &almanacv1.EventRef{MessageId: h.id})
	return db.exec(ctx, cancelSQL, h.queue, h.id, h.key)
}

func outboxHint(method string) string {
	return "a job from a PostgreSQL transaction may still be in the outbox, where only " + method + " reaches it"
}

func explainMissingJob(err error, method string) error {
	if e, ok := errors.AsType[*Error](err); ok && e.Reason == ReasonNotFound {
		e.Message += "; " + outboxHint(method)
	}
	return err
}
