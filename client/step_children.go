package client

import (
	"bytes"
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"slices"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/results"
	"github.com/almanacdb/almanac/client/internal/rpcerr"
	"github.com/almanacdb/almanac/client/internal/steps"
	"github.com/almanacdb/almanac/client/internal/workflow"
)

// ChildResult is the outcome of one child of [Task.RunChildren], as [Result] would return it.
type ChildResult[R any] struct {
	Value R
	Err   error
}

// RunAll publishes up to 1,000 child jobs in a [TxStep], and returns their outcomes in the group,
// in order. Until all have ended, it suspends the job as [Sleep] does, for up to a minute at a
// time. It assigns the children's message IDs. Cancelling the parent does not cancel them.
//
// A later attempt may pass the children in another order, and gets the outcomes in that order. It
// recognizes a child by its payload, ordering key and task. After any other change, RunAll warns,
// and returns the outcomes of the original children in their original order.
//
// The outcomes are stored in further steps, and count against the parent's limit of 4 MiB.
//
// Deprecated: Use [Task.RunChildren] in a [Workflow].
func RunAll[R any](ctx context.Context, name, topic, group string, children []NewEvent) ([]ChildResult[R], error) {
	g := results.Group{Topic: topic, Name: group}
	return runAll[R](ctx, name, g, children, func() error { return nil })
}

// runAll calls `prepare` as part of the step, so that no wait suspends the job meanwhile.
func runAll[R any](
	ctx context.Context, name string, group results.Group, children []NewEvent, prepare func() error,
) ([]ChildResult[R], error) {
	if err := cmp.Or(checkBatchName(name), checkChildren(children)); err != nil {
		// The handler may continue, so the gate does not learn the name.
		return nil, &stepError{rpcerr.MarkMisuse(err), name}
	}
	outcomes, err := withStep(ctx, steps.KindStep, name, func(s *step) ([]childOutcome, error) {
		s.job.sub.c.warnIfLossy(new(R))
		if err := prepare(); err != nil {
			return nil, err
		}
		hashes := hashChildren(children)
		batch, err := transact(ctx, s, func(ctx context.Context, tx *Tx) (childBatch, error) {
			events, err := s.addLineage(ctx, children, hashes)
			if err != nil {
				return childBatch{}, err
			}
			return publishChildren(tx, group.Topic, events, hashes)
		})
		if err != nil {
			return nil, err
		}
		batch.group = group
		outcomes, err := batch.outcomes(ctx, s)
		if err != nil {
			return nil, err
		}
		outcomes, matched := matchOutcomes(outcomes, batch.Hashes, hashes)
		if !matched {
			s.warnOfChangedChildren()
		}
		return outcomes, nil
	})
	if err != nil {
		return nil, err
	}
	decoded := make([]ChildResult[R], len(outcomes))
	for i, o := range outcomes {
		switch r := &decoded[i]; {
		case o.Status != almanacv1.JobStatus_JOB_STATUS_SUCCEEDED:
			r.Err = &JobError{Status: o.Status, Message: o.Error}
		case o.Error != "":
			r.Err = rpcerr.Invalid("%s", o.Error)
		default:
			r.Value, r.Err = decodeValue[R]("the child's result", o.Result)
		}
	}
	return decoded, nil
}

// addLineage is withLineage, unless the cluster would deliver the seeds instead of using them.
func (s *step) addLineage(ctx context.Context, children []NewEvent, hashes []string) ([]NewEvent, error) {
	supported, err := s.job.sub.c.pool.HasLevel(ctx, workflow.Level)
	if !supported {
		return children, err
	}
	return withLineage(children, hashes, s.job.event, s.IdempotencyKey()), nil
}

func checkBatchName(name string) error {
	if maxBytes := steps.MaxNameBytes - len(chunkName("", maxJobsPerRequest)); len(name) > maxBytes {
		return steps.Unstorable(rpcerr.Invalid("the name %q must have at most %d bytes", name, maxBytes))
	}
	return nil
}

func checkChildren(children []NewEvent) error {
	switch {
	case len(children) > maxJobsPerRequest:
		return steps.Unstorable(rpcerr.Invalid("%d children exceed the limit of %d", len(children), maxJobsPerRequest))
	case slices.ContainsFunc(children, func(e NewEvent) bool { return e.MessageID != "" || e.Replace }):
		return rpcerr.Invalid("a child must not set an ID or Replace, because its parent assigns the IDs")
	case slices.ContainsFunc(children, func(e NewEvent) bool { return e.Unique != UniqueInWindow }):
		return errUniqueChild()
	}
	return nil
}

func errUniqueChild() *Error {
	return rpcerr.Invalid("a child must not set Unique, because its parent assigns the IDs")
}

// childBatch is the value of the step that publishes children. Later attempts find them by it.
type childBatch struct {
	Topic  string         `json:"topic"` // where the children were published
	Prefix string         `json:"prefix"`
	Count  int            `json:"count"`
	Keys   map[int][]byte `json:"keys,omitempty"`
	// Hashes is the result of hashChildren. Release 0.2.0 neither writes nor reads it.
	Hashes []string `json:"hashes,omitempty"`

	group results.Group `json:"-"` // that of this attempt, because a fix or a restore can change the names
}

// childOutcome is an element of a chunk: a step that stores the outcomes of consecutive children.
type childOutcome struct {
	Status almanacv1.JobStatus `json:"status"`
	Result json.RawMessage     `json:"result,omitempty"`
	Error  string              `json:"error,omitempty"` // that of a dead child, or why a result was not stored
}

func (b *childBatch) id(i int) string { return fmt.Sprintf("%s-%d", b.Prefix, i) }

func chunkName(name string, n int) string { return fmt.Sprintf("%s/outcomes/%d", name, n) }

func publishChildren(tx *Tx, topic string, children []NewEvent, hashes []string) (childBatch, error) {
	b := childBatch{Topic: topic, Prefix: newJobID(), Count: len(children), Keys: map[int][]byte{}, Hashes: hashes}
	children = slices.Clone(children)
	for i := range children {
		children[i].MessageID = b.id(i)
		if key := children[i].OrderingKey; len(key) > 0 {
			b.Keys[i] = key
		}
	}
	if _, err := encodeValue("the children", b, maxValueBytes); err != nil {
		b.Hashes = nil // The keys may still fit.
	}
	return b, rpcerr.MarkMisuse(tx.Publish(topic, children...))
}

// newJobID returns 32 hexadecimal digits: the time in milliseconds, and 80 random bits.
func newJobID() string {
	return fmt.Sprintf("%012x%04x%016x", time.Now().UnixMilli(), rand.N(1<<16), rand.Uint64())
}

// outcomes returns the children's outcomes from their chunks, and first stores the missing chunks.
func (b *childBatch) outcomes(ctx context.Context, parent *step) (all []childOutcome, _ error) {
	var records []*almanacv1.JobRecord
	for n := 0; len(all) < b.Count; n++ {
		s, err := parent.job.openStep(ctx, steps.KindStep, chunkName(parent.Name, n))
		if err != nil {
			return nil, err
		}
		if s.Stored == nil && records == nil {
			records, err = b.await(ctx, parent)
			if err != nil {
				return nil, err
			}
		}
		if s.Stored == nil {
			if err := s.Store(encodeChunk(records[len(all):])); err != nil {
				return nil, err
			}
		}
		chunk, err := decodeValue[[]childOutcome](stepValueName(s.Name), s.Stored.Value)
		if err != nil {
			return nil, err
		}
		all = append(all, chunk...)
	}
	return all, nil
}

// await returns the records of all children, or suspends the job if one is unfinished.
func (b *childBatch) await(ctx context.Context, parent *step) ([]*almanacv1.JobRecord, error) {
	j := parent.job
	records := make([]*almanacv1.JobRecord, b.Count)
	isOver := func() (bool, error) { return b.collect(j, j.sub.c, records) }
	over, err := isOver()
	if err == nil && !over {
		err = j.calls.Block(ctx, parent.Name, steps.ChildrenDelay(parent.Age()), isOver)
	}
	return records, err
}

// collect fills in the records of the children that have ended, and reports whether all have.
func (b *childBatch) collect(ctx context.Context, c *Client, records []*almanacv1.JobRecord) (bool, error) {
	for incomplete := true; slices.Contains(records, nil); {
		if !incomplete {
			return false, nil
		}
		var indexes []int
		var events []*almanacv1.EventRef
		for i, record := range records {
			if record == nil {
				indexes = append(indexes, i)
				events = append(events, &almanacv1.EventRef{MessageId: b.id(i), OrderingKey: b.Keys[i]})
			}
		}
		response, err := c.await(ctx, b.group, events, 0)
		if err != nil {
			return false, err
		}
		for _, record := range response.Records {
			if record.Status == almanacv1.JobStatus_JOB_STATUS_UNKNOWN && b.group.Topic != b.Topic {
				return false, rpcerr.Invalid("the children were published to topic %q, and one is unknown in %q",
					b.Topic, b.group.Topic)
			}
			records[indexes[record.Index]] = record
		}
		incomplete = response.Incomplete
	}
	return true, nil
}

// encodeChunk encodes as many of the first outcomes as fit into a step, and at least one.
func encodeChunk(records []*almanacv1.JobRecord) []byte {
	var elements [][]byte
	size := len("[")
	for _, r := range records {
		outcome := childOutcome{Status: resultStatus(r), Result: r.Result, Error: r.Error}
		element, err := encodeValue("the child's outcome", outcome, maxValueBytes-len("[]"))
		if err != nil {
			element, _ = json.Marshal(childOutcome{Status: r.Status, Error: err.Error()}) // This cannot fail.
		}
		size += len(element) + len(",")
		if size > maxValueBytes {
			break
		}
		elements = append(elements, element)
	}
	return fmt.Appendf(nil, "[%s]", bytes.Join(elements, []byte(",")))
}

// matchOutcomes puts the outcomes of the published children into the order of this attempt's
// children. If those are not the same ones, it keeps the stored order, and reports false.
func matchOutcomes(stored []childOutcome, published, listed []string) ([]childOutcome, bool) {
	if len(published) != len(stored) { // The batch has no hashes.
		return stored, len(listed) == len(stored)
	}
	indexes, same := steps.PairChildren(published, listed)
	if !same {
		return stored, false
	}
	matched := make([]childOutcome, len(indexes))
	for i, index := range indexes {
		matched[i] = stored[index]
	}
	return matched, true
}

func (s *step) warnOfChangedChildren() {
	e := s.job.event
	cause := fmt.Sprintf("children of %q %q", e.Topic, e.Task())
	s.job.sub.c.warnOncePer(cause, fmt.Sprintf("RunAll %q of job %q in topic %q has other children than in an earlier "+
		"attempt, and returns the outcomes of the original ones; compute the list in a step",
		s.Name, e.name(), e.Topic))
}
