package client

import (
	"context"
	"fmt"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

// Refusal says which event made a transaction impossible.
type Refusal struct {
	// of Publish, Cancel, CancelIfPending, Reschedule or Ack, from 0; calls without events don't
	// count
	Call  int
	Event int // of the call, from 0
	// of the plain call: a PublishOutcome, an EventAnswer, or for an ack "already", "not_found" or
	// "expired"
	Answer       string
	Reason       Reason // why the topic does not take a published or moved event; else empty
	LastSequence int64  // of the ordering key, if a published event expected another; -1 if the key has no event
}

func refusalFromProto(r *almanacv1.RefusedItem) *Refusal {
	if r == nil {
		return nil
	}
	answer := r.GetAnswer()
	for _, kind := range [...]string{"PUBLISH_OUTCOME_", "EVENT_ANSWER_", "ACK_OUTCOME_"} {
		answer = strings.TrimPrefix(answer, kind)
	}
	return &Refusal{
		Call:         int(r.GetItem()),
		Event:        int(r.GetEvent()),
		Answer:       strings.ToLower(answer),
		Reason:       Reason(r.GetReason()),
		LastSequence: r.GetLastSequence(),
	}
}

// txEventOp is one call of Publish, Cancel, Reschedule or Ack.
type txEventOp struct {
	item  *almanacv1.TxnItem
	from  *Subscription // of acked
	acked []*Event
}

// Publish publishes events with the transaction. To cancel one later, give it a MessageID. If the
// id is taken, the event counts as published. The transaction keeps copies. A guard that names no
// keyspace is evaluated in the keyspace of tx.
//
// As of all methods that change events, you need not look at the error: Update returns it too,
// except after the transaction has ended.
func (tx *Tx) Publish(topic string, events ...NewEvent) error {
	r := &almanacv1.PublishRequest{Topic: topic, Events: make([]*almanacv1.NewEvent, len(events))}
	for i := range events {
		r.Events[i] = events[i].proto()
		if g := r.Events[i].GetOnlyIf(); g != nil && g.GetKeyspace() == "" {
			g.Keyspace = tx.keyspace
		}
	}
	return tx.addEventOp(len(events), checkEvents(r),
		txEventOp{item: &almanacv1.TxnItem{Item: &almanacv1.TxnItem_Publish{Publish: r}}})
}

// Cancel cancels events with the transaction. If one is not pending, Update fails with
// ReasonItemRefused. Use it if the transaction must not commit once the event is due.
func (tx *Tx) Cancel(topic string, refs ...EventRef) error { return tx.cancel(topic, refs, false) }

// CancelIfPending cancels those of the events that are pending when the transaction commits. The
// transaction also commits if an event is already due, was cancelled or does not exist. An event
// that is due is still delivered.
//
// Until all nodes of the cluster support it, CancelIfPending behaves like [Tx.Cancel].
func (tx *Tx) CancelIfPending(topic string, refs ...EventRef) error {
	return tx.cancel(topic, refs, true)
}

func (tx *Tx) cancel(topic string, refs []EventRef, ifPending bool) error {
	r := &almanacv1.EventsCancelRequest{Topic: topic, Events: make([]*almanacv1.EventRef, len(refs))}
	for i := range refs {
		r.Events[i] = refs[i].proto()
	}
	item := &almanacv1.TxnItem{Item: &almanacv1.TxnItem_Cancel{Cancel: r}, IfPending: ifPending}
	return tx.addEventOp(len(refs), checkText(r), txEventOp{item: item})
}

// Reschedule moves a pending event with the transaction, as [Events.Reschedule] does. If the event
// is not pending any more, Update fails with ReasonItemRefused.
func (tx *Tx) Reschedule(topic string, ref EventRef, to NewEvent) error {
	r := rescheduling(topic, &ref, &to)
	return tx.addEventOp(1, checkText(r), txEventOp{item: &almanacv1.TxnItem{Item: &almanacv1.TxnItem_Reschedule{Reschedule: r}}})
}

// Ack acks events of a subscription with the transaction, and extends their deadlines until it
// ends. If somebody else has settled one, Update fails with ReasonItemRefused. [Events.Consume]
// does all that by itself.
func (tx *Tx) Ack(s *Subscription, events ...*Event) error {
	events = slices.Clone(events)
	r := &almanacv1.TxnAck{Topic: s.options.Topic, Group: s.options.Group}
	invalid := s.toAck(r, events)
	err := tx.addEventOp(len(events), invalid,
		txEventOp{item: &almanacv1.TxnItem{Item: &almanacv1.TxnItem_Ack{Ack: r}}, from: s, acked: events})
	if err == nil {
		tx.holds = append(tx.holds, s.keepExtending(events))
	}
	return err
}

// addEventOp notes a call that is about so many events. wrong says why it can't be done; nil if it can.
func (t *transaction) addEventOp(events int, invalid *Error, a txEventOp) error {
	switch {
	case t.ended:
		return errClosed("the transaction")
	case invalid != nil:
		if t.invalid == nil {
			t.invalid = invalid
		}
		return invalid
	case events > 0:
		a.item = proto.CloneOf(a.item)
		t.eventOps = append(t.eventOps, a)
	}
	return nil
}

// toAck adds acks of events, in their order.
func (s *Subscription) toAck(r *almanacv1.TxnAck, events []*Event) *Error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.closing {
		return errClosed("the subscription")
	}
	r.GroupId = s.groupID
	var last *almanacv1.Ack
	for i, e := range events {
		if e.Topic != s.options.Topic || e.group != s.options.Group ||
			e.groupID != 0 && s.groupID != 0 && e.groupID != s.groupID {
			return &Error{
				Reason: ReasonInvalid,
				Message: fmt.Sprintf("event %d is not one of the subscription of %s to %s",
					i, s.options.Group, s.options.Topic),
				Remedy: "ack events with the subscription that returned them",
			}
		}
		if last == nil || last.Partition != e.Partition || last.Generation != e.generation {
			last = &almanacv1.Ack{Partition: e.Partition, Generation: e.generation}
			r.Acks = append(r.Acks, last)
		}
		attempt := e.Attempt
		if d := s.inbox.held[e.id()]; d != nil {
			attempt = max(attempt, d.attempt)
		}
		last.Positions, last.Attempts = append(last.Positions, e.Position.proto()), append(last.Attempts, attempt)
	}
	return nil
}

// keepExtending extends the deadlines of events again and again, until the caller calls stop.
func (s *Subscription) keepExtending(events []*Event) (stop func()) {
	s.mu.Lock()
	timeout, now, late := s.inbox.timeout, time.Now(), false
	for _, e := range events {
		d := s.inbox.held[e.id()]
		late = late || d != nil && now.Sub(d.takenAt) > timeout/3
	}
	s.mu.Unlock()
	if late {
		_ = s.Extend(timeout, events...) // the subscription may be over: then the ack tells
	}
	ctx, stop := context.WithCancel(context.Background())
	go func() {
		again := time.NewTicker(max(timeout/3, time.Millisecond))
		defer again.Stop()
		for {
			select {
			case <-again.C:
				_ = s.Extend(timeout, events...)
			case <-ctx.Done():
				return
			}
		}
	}()
	return stop
}

// release forgets events that the application is done with, without an ack by this subscription.
// settled says that a transaction has acked them: then copies that are on their way don't count.
func (s *Subscription) release(settled bool, events ...*Event) {
	s.mu.Lock()
	defer s.mu.Unlock()
	var last ackBatch
	for _, e := range events {
		id := e.id()
		s.inbox.ack(id)
		if id.ackKey != last.ackKey && len(last.positions) > 0 {
			s.inbox.settled.add(last)
			last.positions = nil
		}
		if last.ackKey = id.ackKey; settled {
			last.positions = append(last.positions, id.position)
		}
	}
	if len(last.positions) > 0 {
		s.inbox.settled.add(last)
	}
	s.signal()
}
