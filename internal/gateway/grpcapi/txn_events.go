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

// act is an item of a transaction that is about events.
type act struct {
	events.Op
	item int                // its number in the request
	name func(uint8) string // of what the plain call answers
}

// act converts an item that is about events.
func (s *transactionsServer) act(ctx context.Context, number int, item *almanacv1.TxnItem) (a act, err error) {
	if cmp.Or(item.GetPublish().GetRequestId(), item.GetCancel().GetRequestId(),
		item.GetReschedule().GetRequestId()) != nil {
		return a, errMisplaced
	}
	a.item = number
	switch o := item.GetItem().(type) {
	case *almanacv1.TxnItem_Publish:
		r := o.Publish
		b := events.Batch{Atomic: true}
		err = s.validator.newEvents(ctx, r, &b)
		a.Op = events.Op{Topic: r.GetTopic(), Publish: b.Events, Partition: r.Partition}
		a.name = func(n uint8) string { return almanacv1.PublishOutcome(n).String() }
	case *almanacv1.TxnItem_Cancel:
		a.Topic, a.name, a.IfPending = o.Cancel.GetTopic(), eventAnswer, item.GetIfPending()
		a.Cancel, err = s.validator.cancelled(o.Cancel)
	case *almanacv1.TxnItem_Reschedule:
		a.Topic, a.name, a.Move = o.Reschedule.GetTopic(), eventAnswer, new(events.Ref)
		*a.Move, a.To, err = s.validator.moved(o.Reschedule)
		if err == nil {
			err = s.validator.authorizeMove(ctx, almanacv1.Transactions_Commit_FullMethodName, a.Topic, a.Move)
		}
	case *almanacv1.TxnItem_Ack:
		a.Topic, a.Group, a.GroupID = o.Ack.GetTopic(), o.Ack.GetGroup(), base.GroupID(o.Ack.GetGroupId())
		a.name = func(n uint8) string { return apimsg.AckOutcomes[timeline.Outcome(n)].String() }
		a.Ack, err = acked(o.Ack)
	default:
		return a, fault.New(fault.Invalid, "an item of the transaction has nothing that this version knows")
	}
	if err == nil && a.Len() == 0 {
		err = fault.New(fault.Invalid, "item %d of the transaction names no event", number)
	}
	return a, err
}

func eventAnswer(n uint8) string { return almanacv1.EventAnswer(n).String() }

// event returns how people call the nth event of an act.
func (a *act) event(n int) string {
	var ref timeline.Ref
	switch {
	case len(a.Publish) > 0:
		ref.MessageID = a.Publish[n].MessageID
	case len(a.Cancel) > 0:
		ref = a.Cancel[n].Ref
	case a.Move != nil:
		ref = a.Move.Ref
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

// acked checks and converts acks.
func acked(r *almanacv1.TxnAck) (list []events.Acked, err error) {
	if err := catalogue.CheckName("topic", r.GetTopic()); err != nil {
		return nil, err
	}
	for _, m := range r.GetAcks() {
		if m.GetUpTo() != nil {
			return nil, fault.New(fault.Invalid, "an ack in a transaction has up_to").WithRemedy("name the positions")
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

// refusedItem is the fault of a transaction with an item that can't be done, and what clients hear
// about that.
type refusedItem struct {
	why  *fault.Error
	item *almanacv1.RefusedItem
}

// Error implements error.
func (r *refusedItem) Error() string { return r.why.Error() }

// Unwrap returns the fault.
func (r *refusedItem) Unwrap() error { return r.why }

// refused finds the item of the request that a transaction failed for. Other errors it returns as
// they are.
func refused(acts []act, err error) error {
	var why *fault.Error
	if !errors.As(err, &why) || why.Item == nil {
		return err
	}
	n := int(why.Item.Index)
	for i := range acts {
		if n >= acts[i].Len() {
			n -= acts[i].Len()
			continue
		}
		item := &almanacv1.RefusedItem{
			Item:         uint32(acts[i].item),
			Event:        uint32(n),
			Answer:       acts[i].name(why.Item.Result),
			LastSequence: why.Item.LastSeq,
		}
		if why.Item.Reason != 0 {
			item.Reason = why.Item.Reason.String()
		}
		named := *why
		named.Text = fmt.Sprintf("event %s of topic %s: %s", acts[i].event(n), acts[i].Topic, why.Text)
		return &refusedItem{&named, item}
	}
	return err
}
