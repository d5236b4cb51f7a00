package events

import (
	"bytes"
	"context"
	"fmt"

	"golang.org/x/sync/errgroup"

	"github.com/almanacdb/almanac/client"
)

// noteCopy notices the first line of a listing, and says what its copies lack. A listing does not
// show which events that affects.
func (p *publisher) noteCopy(line []byte) {
	if p.copying || parseKind(line) != kindListedEvent {
		return
	}
	p.copying = true
	p.Note("the copies get new idempotency keys, and no steps or signals; those that are overdue are due now")
}

// rejectFalseDuplicates turns a duplicate into a rejection unless the topic has the same job. The
// next step of a move cancels the originals, which would lose a job whose copy was dropped.
func (p *publisher) rejectFalseDuplicates(ctx context.Context, results []client.Published) {
	var lookups errgroup.Group
	lookups.SetLimit(parallelLookups)
	for i := range results {
		r := &results[i]
		if r.Outcome != client.PublishDuplicate {
			continue
		}
		lookups.Go(func() error {
			r.Err = p.checkDuplicate(ctx, &p.batch[i], r)
			if r.Err != nil {
				r.Outcome = client.PublishRefused
			}
			return nil
		})
	}
	_ = lookups.Wait() // Each result has its own error.
}

// checkDuplicate returns nil if the event that holds a copy's ID is the same job.
func (p *publisher) checkDuplicate(ctx context.Context, e *client.NewEvent, r *client.Published) *client.Error {
	rejection := &client.Error{
		Reason:  client.ReasonAlreadyExists,
		Message: fmt.Sprintf("cannot copy the event %q, because a different event has its message ID", e.MessageID),
		Remedy:  "remove its line from the file, so that the original stays where it is, and run the command again",
	}
	holder, _, err := p.c.Events.Get(ctx, p.topic, client.EventRef{Partition: r.Partition, Handle: r.Handle})
	switch {
	case client.ReasonOf(err) == client.ReasonNotFound:
		rejection.Message = fmt.Sprintf(
			"cannot copy the event %q, because a cancelled or expired event still reserves its message ID", e.MessageID)
	case err != nil:
		rejection.Reason = client.ReasonOf(err)
		rejection.Message = fmt.Sprintf("cannot compare the event %q with its duplicate: %v", e.MessageID, err)
		rejection.Remedy = "run the command again"
	case holder.State == client.EventCancelled:
		rejection.Message = fmt.Sprintf(
			"cannot copy the event %q, because a cancelled event still reserves its message ID", e.MessageID)
	case isSameJob(&holder, e):
		return nil
	}
	return rejection
}

// isSameJob ignores other headers and a later due time, which a publish can add or cause.
func isSameJob(stored *client.StoredEvent, e *client.NewEvent) bool {
	if stored.Position.DueMS < e.Due.UnixMilli() {
		return false // It is an earlier run with the same arguments, and may have finished.
	}
	return bytes.Equal(stored.OrderingKey, e.OrderingKey) && bytes.Equal(stored.Payload, e.Payload) &&
		taskText(stored.Headers) == taskText(e.Headers)
}
