package client

import (
	"context"
	"slices"

	"google.golang.org/protobuf/proto"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/holds"
	"github.com/almanacdb/almanac/client/internal/rpcerr"
)

// txEventOp is one buffered operation on events or jobs.
type txEventOp struct {
	item  *almanacv1.TxnItem
	from  *Subscription // for an ack: the subscription that delivered the events
	acked []*Event
}

// Publish copies the events and buffers them. They are published when the transaction commits. To
// be able to cancel an event later, give it a MessageID. A duplicate message ID does not fail the
// transaction. If an event's guard (NewEvent.OnlyIf) names no keyspace, it uses the keyspace of tx.
//
// Inside the transaction, it is safe to ignore the error of Publish, because Update returns the
// same error. The same applies to the other Tx methods that change events. Only a call after the
// transaction has ended needs its own error check.
func (tx *Tx) Publish(topic string, events ...NewEvent) error {
	if err := checkPublish(context.Background(), topic, events...); err != nil {
		return err
	}
	r := &almanacv1.PublishRequest{Topic: topic, Events: make([]*almanacv1.NewEvent, len(events))}
	for i := range events {
		r.Events[i] = events[i].proto()
		if g := r.Events[i].GetOnlyIf(); g != nil && g.GetKeyspace() == "" {
			g.Keyspace = tx.keyspace
		}
	}
	return tx.addEventOp(len(events), checkEvents(r, events),
		txEventOp{item: &almanacv1.TxnItem{Item: &almanacv1.TxnItem_Publish{Publish: r}}})
}

// Cancel cancels events when the transaction commits. All of the events must still be pending at
// that point, or Update fails with ReasonItemRefused. To commit even if an event has fallen due,
// use [Tx.CancelIfUnfinished].
func (tx *Tx) Cancel(topic string, refs ...EventRef) error {
	return tx.cancel(topic, refs, &almanacv1.TxnItem{})
}

// CancelIfUnfinished does what [Events.Cancel] does, when the transaction commits. It also stops
// events that are queued, snoozed, in backoff or dead, and skips those that do not exist. A job
// that is already running is not delivered again.
func (tx *Tx) CancelIfUnfinished(topic string, refs ...EventRef) error {
	return tx.cancel(topic, refs, &almanacv1.TxnItem{IfUnfinished: true})
}

// CancelIfPending is like [Tx.Cancel], but it skips events that are not pending instead of failing
// the transaction. An event is not pending if it is already due, was cancelled or does not exist.
// An event that is already due is still delivered.
//
// Until all nodes of the cluster support CancelIfPending, it behaves exactly like [Tx.Cancel].
func (tx *Tx) CancelIfPending(topic string, refs ...EventRef) error {
	return tx.cancel(topic, refs, &almanacv1.TxnItem{IfPending: true})
}

func (tx *Tx) cancel(topic string, refs []EventRef, item *almanacv1.TxnItem) error {
	r := &almanacv1.EventsCancelRequest{Topic: topic, Events: make([]*almanacv1.EventRef, len(refs))}
	for i := range refs {
		r.Events[i] = refs[i].proto()
	}
	item.Item = &almanacv1.TxnItem_Cancel{Cancel: r}
	return tx.addEventOp(len(refs), rpcerr.CheckText(r), txEventOp{item: item})
}

// Reschedule reschedules a pending event when the transaction commits, as [Events.Reschedule] does.
// If the event is no longer pending, Update fails with ReasonItemRefused.
func (tx *Tx) Reschedule(topic string, ref EventRef, to NewEvent) error {
	r := rescheduling(topic, &ref, &to)
	return tx.addEventOp(1, rpcerr.CheckText(r),
		txEventOp{item: &almanacv1.TxnItem{Item: &almanacv1.TxnItem_Reschedule{Reschedule: r}}})
}

// Ack acks events of a subscription when the transaction commits. Until the transaction ends, the
// client keeps extending the events' ack deadlines.
//
// Update fails with ReasonItemRefused if one of the events was already acked or dead-lettered, for
// example by another group member. [Events.Consume] calls Ack and handles that failure
// automatically.
func (tx *Tx) Ack(s *Subscription, events ...*Event) error {
	events = slices.Clone(events)
	r := &almanacv1.TxnAck{Topic: s.options.Topic, Group: s.options.Group}
	invalid := s.toAck(r, events)
	err := tx.addEventOp(len(events), invalid,
		txEventOp{item: &almanacv1.TxnItem{Item: &almanacv1.TxnItem_Ack{Ack: r}}, from: s, acked: events})
	if err == nil {
		tx.holds = append(tx.holds, s.hold(events, &holds.Holder{}))
	}
	return err
}

// addEventOp buffers the event operation a. The argument `events` is how many events the operation
// affects. If the operation failed validation, the caller passes that error as `invalid`. The
// transaction can then no longer commit.
func (t *transaction) addEventOp(events int, invalid *Error, a txEventOp) error {
	switch {
	case t.ended:
		return rpcerr.Closed("the transaction")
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
