package client

import (
	"context"
	"encoding/json"
	"slices"
	"strings"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/results"
	"github.com/almanacdb/almanac/client/internal/retry"
	"github.com/almanacdb/almanac/client/internal/rpcerr"
	"github.com/almanacdb/almanac/client/internal/steps"
	"github.com/almanacdb/almanac/client/internal/values"
	"github.com/almanacdb/almanac/client/internal/workflow"
	"github.com/almanacdb/almanac/internal/core/history"
)

// ChildResult is the outcome of one child of [Task.RunChildren], as [Result] would return it.
type ChildResult[R any] struct {
	Value R
	Err   error
}

// RunChildren enqueues one child job for each of up to 1,000 arguments, exactly once. It waits
// until all have ended, and returns their outcomes in order. It assigns their IDs, and the outcomes
// count against the workflow's limit of 4 MiB.
//
// The only error is [ErrCancelled], for which RunChildren first cancels the children. It waits
// until their workflows have cleaned up, and their running handlers have returned. If a child's
// result is past its retention, the job becomes dead. If it is not an R, the attempt fails until a
// deploy accepts it.
//
// A replay must pass the same arguments, but may do so in another order.
func (t Task[A, R]) RunChildren(flow *Flow, name string, arguments []A) ([]ChildResult[R], error) {
	encode := encodeArgument[A]
	if flow.attempt.Replaying() {
		encode = reencodeArgument
	}
	events, err := t.childEvents(arguments, encode)
	if err == nil {
		err = flow.checkChildren(t.queue, events)
	}
	if err != nil {
		return nil, flow.attempt.Halt(steps.Unstorable(&stepError{err, name}))
	}
	children := &flowChildren{flow: flow, queue: t.queue, events: events, hashes: hashChildren(events)}
	call := &workflow.Call{Kind: history.KindChildren, Name: name, Children: children}
	if err := flow.await(call); err != nil {
		return nil, err
	}
	outcomes := make([]ChildResult[R], len(call.Results))
	for i, result := range call.Results {
		outcomes[i].Value, outcomes[i].Err = childValue[R](flow.attempt.DecodingOf[R](result.Value), result)
		// The function would compensate for a child that has succeeded, and may have under 0.5.0.
		refused := result.Status == history.StatusSucceeded && outcomes[i].Err != nil
		if refused && !flow.attempt.PassedByOldWorker() {
			return nil, flow.attempt.Halt(workflow.ValueMismatch(&stepError{outcomes[i].Err, name}))
		}
	}
	return outcomes, nil
}

func (f *Flow) checkChildren(q *Queue, children []NewEvent) error {
	parent := f.job.event
	blocksKey := f.job.plan.ordered && q.name == parent.Topic && len(parent.OrderingKey) > 0
	hasKey := func(e NewEvent) bool { return slices.Equal(e.OrderingKey, parent.OrderingKey) }
	if blocksKey && slices.ContainsFunc(children, hasKey) {
		return rpcerr.Invalid("in an ordered queue, a child must not have its parent's key, because it could never run")
	}
	if len(children) > maxJobsPerRequest {
		return rpcerr.Invalid("%d children exceed the limit of %d", len(children), maxJobsPerRequest)
	}
	if slices.ContainsFunc(children, func(e NewEvent) bool { return e.MessageID != "" || e.Replace }) {
		return rpcerr.Invalid("a child must not set an ID or Replace, because its parent assigns the IDs")
	}
	return nil
}

// flowChildren implements workflow.Children.
type flowChildren struct {
	flow   *Flow
	queue  *Queue
	events []NewEvent
	hashes []string
	topic  string // where the last check has found the children
}

func (c *flowChildren) Hashes() []string { return c.hashes }

func (c *flowChildren) Prepare() (*history.Published, workflow.CommitFunc) {
	j := c.flow.job
	p := &history.Published{Queue: c.queue.name, IDPrefix: newJobID(), Hashes: c.hashes}
	for i := range c.events {
		c.events[i].MessageID = p.ID(i)
		if key := c.events[i].OrderingKey; len(key) > 0 { // All children of a call have the same key.
			p.Keys = append(p.Keys, key)
		}
	}
	publish := c.flow.committer(func(_ context.Context, tx *Tx, key string) ([]byte, error) {
		return nil, tx.Publish(p.Queue, withLineage(c.events, c.hashes, j.event, key)...)
	})
	return p, func(ctx context.Context, key, name string, encode func([]byte) ([]byte, error)) (bool, error) {
		if err := c.queue.ensure(ctx, j.sub.c); err != nil {
			return retry.ClusterDown(err), err
		}
		if len(c.events) > 0 {
			if e := j.sub.c.checkLimitLevel(ctx, c.events[0].Headers); e != nil {
				return retry.ClusterDown(e), e
			}
		}
		outage, err := publish(ctx, key, name, encode)
		j.sub.c.forgetDeletedQueue(p.Queue, err)
		return outage, err
	}
}

func (c *flowChildren) Check(ctx context.Context, p *history.Published) ([]workflow.ChildState, error) {
	records, err := c.find(ctx, p)
	if err != nil {
		return nil, err
	}
	found := make([]workflow.ChildState, len(records))
	for i, record := range records {
		if record != nil {
			found[i] = workflow.ChildState{Result: childResult(record), EndMS: record.EndedMs}
		}
		found[i].Index = i
	}
	return found, nil
}

// find reads the children in the queue that the history names. If the code names another one, a
// restore may have copied them there. The copies come first, because the originals may still exist,
// and belong to the original parent.
func (c *flowChildren) find(ctx context.Context, p *history.Published) ([]*almanacv1.JobRecord, error) {
	if c.queue.name != p.Queue {
		c.topic = c.queue.name
		records, err := c.endedRecords(ctx, p)
		missing := ReasonOf(err) == ReasonNotFound || slices.ContainsFunc(records, isUnknownJob)
		if !missing {
			return records, err
		}
	}
	c.topic = p.Queue
	return c.endedRecords(ctx, p)
}

func isUnknownJob(r *almanacv1.JobRecord) bool {
	return r != nil && r.Status == almanacv1.JobStatus_JOB_STATUS_UNKNOWN
}

// endedRecords returns the record of each child that has ended, and nil for each other one.
func (c *flowChildren) endedRecords(ctx context.Context, p *history.Published) ([]*almanacv1.JobRecord, error) {
	group := results.Group{Topic: c.topic, Name: QueueGroup}
	records := make([]*almanacv1.JobRecord, len(p.Hashes))
	for slices.Contains(records, nil) {
		var indexes []int
		var events []*almanacv1.EventRef
		for i, record := range records {
			if record == nil {
				indexes = append(indexes, i)
				events = append(events, childRef(p, i))
			}
		}
		request := awaitRequest(group, events, 0)
		request.AwaitAttempts = true // The parent must not clean up while a cancelled child still runs.
		response, err := c.flow.job.sub.c.await(ctx, request)
		if err != nil {
			return nil, err
		}
		for _, record := range response.Records {
			records[indexes[record.Index]] = record
		}
		if !response.Incomplete {
			break
		}
	}
	return records, nil
}

func childRef(p *history.Published, index int) *almanacv1.EventRef {
	return &almanacv1.EventRef{MessageId: p.ID(index), OrderingKey: p.Key(index)}
}

func (c *flowChildren) Awaited(p *history.Published, indexes []int) *almanacv1.AwaitedChildren {
	awaited := &almanacv1.AwaitedChildren{Topic: c.topic, Group: QueueGroup}
	for _, i := range indexes {
		awaited.Events = append(awaited.Events, childRef(p, i))
	}
	return awaited
}

func (c *flowChildren) Cancel(ctx context.Context, p *history.Published, indexes []int) error {
	var refs []EventRef
	for _, i := range indexes {
		refs = append(refs, EventRef{MessageID: p.ID(i), OrderingKey: p.Key(i), Exact: true})
	}
	_, err := c.flow.job.sub.c.Events.Cancel(ctx, c.topic, refs...)
	if retry.ClusterDown(err) { // The next check cancels them again.
		return nil
	}
	return err
}

// A history names a job's status in lower case, and without this prefix.
const jobStatusPrefix = "JOB_STATUS_"

// childResult converts the record of a child that has ended.
func childResult(r *almanacv1.JobRecord) history.Result {
	status := history.Status(plainName(resultStatus(r), jobStatusPrefix))
	switch {
	case status != history.StatusSucceeded:
		return history.Result{Status: status, Error: r.Error, Expired: r.Expired}
	case len(r.Result) > workflow.MaxValueBytes:
		return history.Result{Status: history.StatusTooLarge}
	case len(r.Result) == 0:
		return history.Result{Status: status}
	}
	// The entry will have the compact form, and the function must see the same bytes as a replay.
	value, err := compactJSON(json.RawMessage(r.Result))
	if err != nil {
		return history.Result{Status: history.StatusFinished, Error: "the child's result is not JSON: " + err.Error()}
	}
	if len(value) > workflow.MaxValueBytes { // The encoder escapes a few characters.
		return history.Result{Status: history.StatusTooLarge}
	}
	return history.Result{Status: status, Value: value}
}

// childValue returns what [Result] would return for the child.
func childValue[R any](d values.Decoding, r history.Result) (zero R, _ error) {
	switch r.Status {
	case history.StatusSucceeded:
		return decodeValue[R](d, "the child's result", r.Value)
	case history.StatusTooLarge:
		return zero, &Error{Reason: ReasonTooLarge, Message: "the child's result is too large for its parent"}
	}
	status := almanacv1.JobStatus_value[jobStatusPrefix+strings.ToUpper(string(r.Status))]
	return zero, &JobError{Status: almanacv1.JobStatus(status), Message: r.Error, Expired: r.Expired}
}
