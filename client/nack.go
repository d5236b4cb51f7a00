package client

import (
	"strings"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/rpcerr"
)

// maxNackDelay is the cluster's limit. A nack with a longer delay would end its subscription.
const maxNackDelay = 365 * 24 * time.Hour

// maxErrorBytes is how much of a nack's error text the cluster keeps.
const maxErrorBytes = 1024

// truncate shortens a text without splitting a character.
func truncate(text string, maxBytes int) string {
	return strings.ToValidUTF8(text[:min(len(text), maxBytes)], "")
}

// NackOptions control how nacked events are retried.
type NackOptions struct {
	Delay  time.Duration // delay before the next delivery; 0 means the backoff of the group's policy
	GiveUp bool          // the failure is permanent: dead-letter the events immediately
	Error  string        // shown with the dead letter; the cluster keeps the first 1,024 bytes
	// Snooze redelivers the events after Delay, and counts neither a failure nor a delivery. Nack
	// rejects it while the cluster has an upgrade to finalize.
	Snooze bool
}

// Nack reports that the application could not process the events. They are redelivered to the group
// after a delay, or move to its dead-letter queue if they have failed too often. Nack is
// asynchronous: [Subscription.Flush] and [Subscription.Close] wait until it is committed. It
// ignores an event of which a later delivery has already arrived.
func (s *Subscription) Nack(o NackOptions, events ...*Event) error {
	if o.Delay < 0 {
		return &Error{
			Reason:  ReasonInvalid,
			Message: "the delay of a nack must not be negative",
			Remedy:  "use a positive delay, or 0 for the backoff of the group's policy",
		}
	}
	if o.Delay > maxNackDelay {
		return rpcerr.Invalid("the delay of a nack must be at most 365 days")
	}
	if o.GiveUp && o.Snooze {
		return &Error{Reason: ReasonInvalid, Message: "a nack must not both give up and snooze"}
	}
	if e := rpcerr.CheckText(&almanacv1.Nack{Error: o.Error}); e != nil {
		return e
	}
	o.Error = truncate(o.Error, maxErrorBytes)
	s.mu.Lock()
	defer s.mu.Unlock()
	if err := s.endedErr(); err != nil {
		return err
	}
	if o.Snooze && !s.keepsEvents {
		return &Error{
			Reason:  ReasonUnimplemented,
			Message: "the cluster does not support snoozing until its upgrade is finalized",
			Remedy:  "upgrade all nodes, and then run `almanac cluster finalize`",
		}
	}
	for _, e := range events {
		s.nack(e, &o)
	}
	return nil
}

// nack queues the nack of one event. The caller must hold s.mu.
func (s *Subscription) nack(e *Event, o *NackOptions) {
	id := e.id()
	// The event may be back before the server has confirmed the nack of its previous delivery.
	if was := s.answers.unconfirmed[id]; was != nil && (was.nack == nil || was.attempt >= e.Attempt) {
		return
	}
	if d := s.inbox.held[id]; d != nil && d.supersedes(e) {
		return
	}
	s.answer(e, o)
}

// AckUpTo is a cumulative ack. It acks e and every event of the same partition that this
// subscription returned before e. It skips events that are already acked or nacked.
func (s *Subscription) AckUpTo(e *Event) error {
	events := []*Event{e}
	s.mu.Lock()
	for id, d := range s.inbox.held {
		if id.ackKey == e.id().ackKey && d.state == deliveryTaken && d.event.taken < e.taken {
			events = append(events, &d.event)
		}
	}
	s.mu.Unlock()
	return s.Ack(events...)
}
