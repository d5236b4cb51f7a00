package outbox

import (
	"bytes"
	"fmt"
	"slices"

	"github.com/almanacdb/almanac/client"
)

// batch is the content of one transaction in Almanac.
type batch struct {
	rows  []*row // the rows that leave the outbox
	calls []*row // those of them that need a call in the transaction
}

// newBatch takes as many rows as it can, and always the first. A transaction accepts one operation
// for each job, so a repetition waits for a later batch. A row that searches may mean any job with
// its ID. To keep their order, all later rows also wait that share an ID or an ordering key with a
// waiting row.
func newBatch(rows []*row) batch {
	var b batch
	type job struct{ id, key string }
	callOfJob := make(map[job]int) // indexes in b.calls
	usedIDs, searchedIDs := make(map[string]bool), make(map[string]bool)
	waitingIDs, waitingKeys := make(map[string]bool), make(map[string]bool)
	for _, r := range rows {
		if r.result != applied {
			b.rows = append(b.rows, r)
			continue
		}
		id, key := r.event.MessageID, string(r.event.OrderingKey)
		earlier, repeated := callOfJob[job{id, key}]
		collides := repeated && !r.overwrites(b.calls[earlier])
		mayCollide := searchedIDs[id] || (r.searches() && usedIDs[id])
		if collides || mayCollide || waitingIDs[id] || waitingKeys[key] {
			waitingIDs[id] = id != ""
			waitingKeys[key] = key != ""
			continue
		}
		if repeated {
			b.calls[earlier] = nil
		}
		if id != "" {
			callOfJob[job{id, key}] = len(b.calls)
			usedIDs[id] = true
			searchedIDs[id] = r.searches()
		}
		b.rows = append(b.rows, r)
		b.calls = append(b.calls, r)
	}
	b.calls = slices.DeleteFunc(b.calls, func(r *row) bool { return r == nil })
	return b
}

// overwrites reports whether r leaves no trace of an earlier row for the same job. Without
// this rule, an ID that an application debounces would drain at one row per batch.
func (r *row) overwrites(earlier *row) bool {
	return r.operation == opReplace && earlier.operation == opReplace &&
		bytes.Equal(r.header("task"), earlier.header("task"))
}

// call makes exactly one call in the transaction, so that a refusal's number identifies the row.
func (r *row) call(tx *client.Tx, topic string) error {
	ref := client.EventRef{MessageID: r.event.MessageID, OrderingKey: r.event.OrderingKey, Exact: !r.searches()}
	switch r.operation {
	case opPublish, opReplace:
		return tx.Publish(topic, r.seededEvent())
	case opCancel:
		return tx.CancelIfUnfinished(topic, ref)
	case opReschedule:
		return tx.Reschedule(topic, ref, client.NewEvent{Due: r.event.Due, Delay: r.event.Delay})
	case opSignal:
		return tx.ForwardSignal(topic, ref, string(r.header("name")), r.event.Payload, r.calledAt)
	}
	return &client.Error{Reason: client.ReasonInvalid, Message: fmt.Sprintf("unknown operation %q", r.operation)}
}

// markDuplicates changes the result of each row whose event the commit has dropped.
func (b batch) markDuplicates(commit client.CommitResult) {
	outcomes := commit.Publishes
	for _, r := range b.calls {
		if r.operation != opPublish && r.operation != opReplace {
			continue
		}
		if outcomes[0] == client.PublishDuplicate {
			r.result = duplicate
		}
		outcomes = outcomes[1:]
	}
}
