package client

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"math"
	"strings"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/retry"
	"github.com/almanacdb/almanac/client/internal/rpcerr"
	"github.com/almanacdb/almanac/client/internal/values"
	"github.com/almanacdb/almanac/client/internal/wire"
	"github.com/almanacdb/almanac/client/internal/workflow"
	"github.com/almanacdb/almanac/internal/core/history"
)

const headerTask = "task"

// These headers state how the enqueuer represents the bytes in the arguments and in the result.
// JSON cannot tell, because a text such as "note" is also valid base64.
const (
	headerBytes       = "task-bytes"
	headerResultBytes = "task-result-bytes"
	bytesAsBase64     = "base64"
	bytesAsText       = "text"
)

// TaskOptions are the settings of a task or a workflow, which its workers enforce.
type TaskOptions struct {
	// Attempts, Backoff and MaxBackoff override those of the queue. Each new step of a job restarts
	// its count of attempts.
	Attempts            uint32
	Backoff, MaxBackoff time.Duration
	// Timeout limits each call of the handler, as [WorkOptions.Timeout] does. 0 means no limit.
	// For a workflow, see [NewWorkflow].
	Timeout time.Duration
	// Cron and TimeZone also run the task on a schedule, with the zero argument. They are those of
	// [ScheduleDefinition].
	Cron, TimeZone string
	// NoOverlap skips a run of the cron rule while the previous one is unfinished, so that runs
	// neither overlap nor pile up while no worker runs.
	NoOverlap bool
	// Expires is [EnqueueOptions.Expires] for the runs of the cron rule, and for no other job.
	Expires time.Duration
}

// Task is the declaration of a kind of job with the argument A and the result R, which travel as
// JSON. Use struct{} for no argument. A Task has no handler, so a producer need not import one.
//
// A value arrives unchanged, or is refused. The client refuses a field that JSON would omit, such
// as an unexported one, unless it has the tag `json:"-"`. It matches names regardless of case and
// underscores, ignores unknown members, and leaves missing fields at zero. It refuses an object of
// which no member fits, an integer that a float would round, and null for a number, or for a struct
// or a time inside a value.
type Task[A, R any] struct {
	declaration
	using EnqueueOptions
}

// declaration is the part of a Task that does not depend on its types.
type declaration struct {
	queue    *Queue
	name     string
	options  TaskOptions
	workflow bool
}

// header returns the value of its jobs' header "task".
func (d *declaration) header() string {
	if d.workflow {
		return history.TaskPrefix + d.name
	}
	return d.name
}

// NewTask declares a task, without any I/O. Its name must be unique in its queue.
func NewTask[A, R any](q *Queue, name string, o TaskOptions) Task[A, R] {
	return Task[A, R]{declaration: declaration{queue: q, name: name, options: o}}
}

// TaskHandler is a task or a workflow together with its code, for [Client.Serve].
type TaskHandler struct {
	declaration
	run       func(context.Context, *job) (result []byte, err error)
	resultErr error // why no result could be stored
}

// Handler binds the task to a function. Its context and its error mean the same as in
// [Events.Work], so it can use steps, [Retry], [Snooze] and [GiveUp].
func (t Task[A, R]) Handler(f func(context.Context, A) (R, error)) TaskHandler {
	return t.bind(func(ctx context.Context, j *job) (zero R, _ error) {
		argument, err := argumentOf[A, R](values.Strict, j, j.event.Payload)
		if err != nil {
			record, loadErr := j.record.Load()
			if loadErr != nil {
				return zero, loadErr
			}
			if len(record.Steps) > 0 { // A worker of 0.5.0 may have started the job, which must finish.
				argument, err = argumentOf[A, R](values.Lenient, j, j.event.Payload)
			}
		}
		if err != nil {
			return zero, GiveUp(err)
		}
		return f(ctx, argument)
	})
}

// bind returns a handler that encodes the result of f.
func (t Task[A, R]) bind(f func(context.Context, *job) (R, error)) TaskHandler {
	run := func(ctx context.Context, j *job) ([]byte, error) {
		result, err := f(ctx, j)
		if err != nil {
			return nil, err
		}
		return encodeResult(result)
	}
	return TaskHandler{t.declaration, run, checkType[R](fmt.Sprintf("the result of %q", t.name))}
}

// argumentOf decodes the argument in a payload of the job.
func argumentOf[A, R any](d values.Decoding, j *job, payload []byte) (zero A, _ error) {
	if d == values.Strict {
		if err := checkBytes[A, R](j.event.Headers); err != nil {
			return zero, err
		}
	}
	return decodeArgument[A](d, payload, headerValue(j.event.Headers, headerCron) == "1")
}

// checkBytes refuses a job whose enqueuer uses text where the task uses base64.
func checkBytes[A, R any](headers []Header) error {
	if headerValue(headers, headerBytes) == bytesAsText && values.HasBytes[A]() {
		return rpcerr.Invalid("cannot decode the task's arguments: the caller has sent bytes as text, " +
			"but a []byte needs base64; in Python, send base64.b64encode(data).decode()")
	}
	if headerValue(headers, headerResultBytes) == bytesAsText && values.HasBytes[R]() {
		return rpcerr.Invalid("the caller would read the result's bytes as text, but a []byte is base64; " +
			"in Python, annotate pydantic.Base64Bytes instead of bytes")
	}
	return nil
}

func headerValue(headers []Header, name string) string {
	for _, h := range headers {
		if h.Name == name {
			return string(h.Value)
		}
	}
	return ""
}

func (d *declaration) check() error {
	switch o := &d.options; {
	case d.queue == nil || d.name == "":
		return rpcerr.Invalid("a task needs a queue and a name")
	case strings.HasPrefix(d.name, history.TaskPrefix):
		return rpcerr.Invalid("task %q: the prefix %q is reserved", d.name, history.TaskPrefix)
	case o.Backoff < 0 || o.MaxBackoff < 0 || o.Timeout < 0:
		return rpcerr.Invalid("task %q: the backoff and the timeout must not be negative", d.name)
	case o.Expires < 0:
		return rpcerr.Invalid("task %q: Expires must not be negative", d.name)
	case max(o.Backoff, o.MaxBackoff) > maxNackDelay:
		return rpcerr.Invalid("task %q: the backoff must not exceed 365 days", d.name)
	case o.MaxBackoff != 0 && o.MaxBackoff < o.Backoff:
		return rpcerr.Invalid("task %q: Backoff must not exceed MaxBackoff", d.name)
	case o.TimeZone != "" && o.Cron == "":
		return rpcerr.Invalid("task %q: a time zone needs a cron rule", d.name)
	case o.NoOverlap && o.Cron == "":
		return rpcerr.Invalid("task %q: NoOverlap needs a cron rule", d.name)
	case o.Expires != 0 && o.Cron == "":
		return &Error{
			Reason:  ReasonInvalid,
			Message: fmt.Sprintf("task %q: Expires needs a cron rule", d.name),
			Remedy:  "state it on the enqueue, with Using(client.EnqueueOptions{Expires: ...})",
		}
	}
	return nil
}

func (d *declaration) attempts() uint32 {
	return cmp.Or(d.options.Attempts, d.queue.options.Attempts, defaultTaskAttempts)
}

// afterFailure applies the task's attempts and backoff to the error of a job's n-th failure.
func (d *declaration) afterFailure(n uint32, err error, group *almanacv1.GroupPolicy) error {
	if v, ok := errors.AsType[*verdict](err); ok && (v.nack.Snooze || v.nack.GiveUp) {
		return err
	}
	if errors.Is(err, errUnstatedRule) {
		return err
	}
	if n >= d.attempts() {
		return exhausted(err)
	}
	chosen := retryDelay(err)
	step, _ := errors.AsType[*workflow.Retry](err)
	otherStepBacksOff := step != nil && step.Backoff
	if chosen > 0 && !otherStepBacksOff {
		return err
	}
	if chosen == 0 && d.options.Backoff == 0 && d.options.MaxBackoff == 0 {
		return err // The group's backoff applies.
	}
	first, limit := backoffRange(d.options.Backoff, d.options.MaxBackoff,
		wire.Duration(group.GetBackoffMs()), wire.Duration(group.GetBackoffMaxMs()))
	delay := retry.Jitter(retry.Backoff(first, limit, int(n)-1), 0.8, 1.2) // as in a group's own backoff
	return &verdict{err, NackOptions{Delay: min(max(delay, chosen), maxNackDelay)}}
}

// encodeArgument returns the payload of a job, in the format of docs/reference/jobs.md.
func encodeArgument[A any](argument A) ([]byte, error) {
	data, err := encodeValue("the task's argument", &argument, math.MaxInt)
	return payloadOf(argument, data), err
}

// reencodeArgument is encodeArgument for an argument that a history has. It refuses no loss,
// because 0.5.0 did not.
func reencodeArgument[A any](argument A) ([]byte, error) {
	data, err := compactJSON(&argument)
	return payloadOf(argument, data), err
}

func payloadOf(argument any, data []byte) []byte {
	if _, none := argument.(struct{}); none {
		return []byte("{}")
	}
	return fmt.Appendf(nil, `{"args":[%s]}`, data)
}

// decodeArgument reverses encodeArgument. Only a cron run may omit an argument that the task takes.
func decodeArgument[A any](d values.Decoding, payload []byte, cron bool) (zero A, _ error) {
	const what = "the task's arguments"
	args, err := decodeArguments(payload)
	_, takesNone := any(zero).(struct{})
	switch {
	case err != nil:
		return zero, rpcerr.Invalid("cannot decode %s: %v", what, err)
	case len(args) == 0 && (cron || takesNone):
		return zero, nil
	case len(args) != 1:
		return zero, rpcerr.Invalid("cannot decode %s: there are %d, but a task in Go takes one", what, len(args))
	case string(args[0]) == "null" && !nullable[A]():
		return zero, rpcerr.Invalid("cannot decode %s: null is not a value of type %T", what, zero)
	}
	return decodeValue[A](d, what, args[0])
}

// nullable reports whether null stands for a value of A. The JSON decoder accepts it for any type.
func nullable[A any]() bool {
	data, err := json.Marshal(new(A))
	return err == nil && string(data) == "null"
}

// decodeArguments returns the arguments in a payload. Python's keyword arguments count as one more.
func decodeArguments(payload []byte) (args []json.RawMessage, _ error) {
	if len(payload) == 0 {
		return nil, nil
	}
	var call, kwargs map[string]json.RawMessage
	if json.Unmarshal(payload, &call) != nil || call == nil {
		return nil, errors.New("the payload is not a JSON object")
	}
	for key, value := range call {
		switch key {
		case "args":
			if json.Unmarshal(value, &args) != nil || args == nil {
				return nil, errors.New(`"args" is not an array`)
			}
		case "kwargs":
			if json.Unmarshal(value, &kwargs) != nil || kwargs == nil {
				return nil, errors.New(`"kwargs" is not an object`)
			}
		default:
			return nil, fmt.Errorf(`the payload has the key %.64q, but only "args" and "kwargs" are allowed`, key)
		}
	}
	if len(kwargs) > 0 {
		args = append(args, call["kwargs"])
	}
	return args, nil
}
