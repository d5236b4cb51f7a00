package grpcapi

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strconv"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/gateway/apimsg"
	"github.com/almanacdb/almanac/internal/route/events"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// eventItem is a transaction item that publishes, cancels, reschedules or acks events.
type eventItem struct {
	events.Op
	item int // index of the item in the request
	// resultName converts a result code to a name. It uses the same API enum names that the
	// operation returns outside a transaction.
	resultName func(uint8) string
}

// eventItemOf validates and converts a transaction item that operates on events. The second
// argument is the item's index in the request, and `resent` marks a retry of that request.
func (s *transactionsServer) eventItemOf(
	ctx context.Context, number int, item *almanacv1.TxnItem, resent bool,
) (a eventItem, err error) {
	if cmp.Or(item.GetPublish().GetRequestId(), item.GetCancel().GetRequestId(),
		item.GetReschedule().GetRequestId(), item.GetSignal().GetRequestId()) != nil {
		return a, errMisplaced
	}
	a.item = number
	switch o := item.GetItem().(type) {
	case *almanacv1.TxnItem_Publish:
		r := o.Publish
		b := events.Batch{Atomic: true}
		err = s.validator.newEvents(ctx, r, &b)
		a.Op = events.Op{Topic: r.GetTopic(), Publish: b.Events, Partition: r.Partition}
		a.resultName = func(n uint8) string { return almanacv1.PublishOutcome(n).String() }
	case *almanacv1.TxnItem_Cancel:
		if o.Cancel.GetForce() {
			return a, fault.New(fault.Invalid, "a transaction cannot force a cancel").
				WithRemedy("omit force, or cancel the workflow outside the transaction")
		}
		a.Topic, a.resultName, a.IfPending = o.Cancel.GetTopic(), changeResultName, item.GetIfPending()
		a.IfUnfinished = item.GetIfUnfinished()
		a.Cancel, err = s.validator.cancelRefs(o.Cancel, resent)
	case *almanacv1.TxnItem_Reschedule:
		a.Topic, a.resultName, a.Move = o.Reschedule.GetTopic(), changeResultName, new(events.Ref)
		*a.Move, a.To, err = s.validator.moveOf(o.Reschedule)
		a.Move.Resent = resent
		if err == nil {
			err = s.validator.authorizeMove(ctx, almanacv1.Transactions_Commit_FullMethodName, a.Topic, a.Move)
		}
	case *almanacv1.TxnItem_Step:
		a.resultName = recordOutcomeName
		a.Op, err = stepOp(o.Step)
	case *almanacv1.TxnItem_Signal:
		a.Topic, a.resultName = o.Signal.GetTopic(), recordOutcomeName
		a.Signal, err = signalOp(o.Signal)
		if err == nil {
			a.Signal.Event.Resent = resent
		}
	case *almanacv1.TxnItem_Ack:
		a.Topic, a.Group, a.GroupID = o.Ack.GetTopic(), o.Ack.GetGroup(), base.GroupID(o.Ack.GetGroupId())
		a.resultName = func(n uint8) string { return apimsg.AckOutcomes[timeline.Outcome(n)].String() }
		if a.Ack, err = acksOf(o.Ack); err == nil && len(o.Ack.GetDeliveryIds()) > 0 {
			err = a.addDeliveries(o.Ack.GetDeliveryIds())
		}
	default:
		return a, fault.New(fault.Invalid,
			"a transaction item is empty or has a type that this server version does not support")
	}
	if err == nil && a.Len() == 0 {
		err = fault.New(fault.Invalid, "item %d of the transaction must specify at least one event", number)
	}
	return a, err
}

func changeResultName(n uint8) string { return almanacv1.EventAnswer(n).String() }

// eventName returns a name for the item's nth event, for use in error messages. It prefers the
// event's message ID. Without an ID, it uses the index for a new event, and the position in the
// partition for an existing event.
func (a *eventItem) eventName(n int) string {
	var ref timeline.Ref
	switch {
	case len(a.Publish) > 0:
		ref.MessageID = a.Publish[n].MessageID
	case len(a.Cancel) > 0:
		ref = a.Cancel[n].Ref
	case a.Move != nil:
		ref = a.Move.Ref
	case a.Step != nil:
		ref = a.Step.Event
	case a.Signal != nil:
		ref = a.Signal.Event.Ref
	default:
		ref.Position = a.Ack[n].Position
	}
	switch {
	case ref.MessageID != "":
		return strconv.Quote(ref.MessageID)
	case len(a.Publish) > 0:
		return strconv.Itoa(n)
	}
	return ref.Position.String()
}

// acksOf validates and converts the acks of a transaction item.
func acksOf(r *almanacv1.TxnAck) (list []events.Acked, err error) {
	if err := catalogue.CheckName("topic", r.GetTopic()); err != nil {
		return nil, err
	}
	for _, m := range r.GetAcks() {
		if m.GetUpTo() != nil {
			return nil, fault.New(fault.Invalid, "an ack in a transaction must not set up_to").
				WithRemedy("list the positions explicitly")
		}
		if err := apimsg.CheckAttempts(m); err != nil {
			return nil, err
		}
		for i, p := range m.GetPositions() {
			one := timeline.Ack{Generation: m.GetGeneration(), Position: apimsg.Position(p)}
			if n := len(m.GetAttempts()); n > 0 {
				one.Attempt = m.GetAttempts()[min(i, n-1)]
			}
			list = append(list, events.Acked{Partition: base.Partition(m.GetPartition()), Ack: one})
		}
	}
	return list, nil
}

// addDeliveries makes the item ack the polled deliveries with the given IDs.
func (a *eventItem) addDeliveries(ids []string) error {
	if len(a.Ack) > 0 || a.GroupID != 0 {
		return fault.New(fault.Invalid, "an ack with delivery_ids must set neither acks nor group_id")
	}
	for i, text := range ids {
		id, err := apimsg.ParseDeliveryID(text)
		if err != nil {
			return err
		}
		if i > 0 && (id.Partition.Topic != a.TopicID || id.Group != a.GroupID) {
			return fault.New(fault.Invalid, "the delivery IDs of an ack belong to different topics or groups").
				WithRemedy("use one item for each group")
		}
		a.TopicID, a.GroupID = id.Partition.Topic, id.Group
		a.Ack = append(a.Ack, events.Acked{
			Partition: id.Partition.Partition,
			Ack:       timeline.Ack{Generation: id.Generation, Position: id.Position, Attempt: id.Attempt},
		})
	}
	return nil
}

// itemRejection is the error of a transaction that failed because an event operation was rejected.
// It carries the details that the client receives about that operation.
type itemRejection struct {
	cause *fault.Error
	item  *almanacv1.RefusedItem
}

// Error implements error.
func (r *itemRejection) Error() string { return r.cause.Error() }

// Unwrap returns the underlying error.
func (r *itemRejection) Unwrap() error { return r.cause }

// explainRejection adds detail to a transaction's error if the cause was a rejected event
// operation. The new error identifies the item of the request, and the event that was rejected. Any
// other error is returned unchanged.
func explainRejection(eventItems []eventItem, err error) error {
	var cause *fault.Error
	if !errors.As(err, &cause) || cause.Item == nil {
		return err
	}
	n := int(cause.Item.Index)
	for i := range eventItems {
		if n >= eventItems[i].Len() {
			n -= eventItems[i].Len()
			continue
		}
		item := &almanacv1.RefusedItem{
			Item:         uint32(eventItems[i].item),
			Event:        uint32(n),
			Answer:       eventItems[i].resultName(cause.Item.Result),
			LastSequence: cause.Item.LastSeq,
		}
		if cause.Item.Reason != 0 {
			item.Reason = cause.Item.Reason.String()
		}
		named := *cause
		named.Text = fmt.Sprintf("event %s of topic %s: %s",
			eventItems[i].eventName(n), eventItems[i].Topic, cause.Text)
		return &itemRejection{&named, item}
	}
	return err
}
