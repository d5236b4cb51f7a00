package clienttest

import (
	"time"

	"google.golang.org/grpc/codes"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

// eventOp is an operation on one event within a transaction. The function `check` returns "" if the
// operation can be applied. Otherwise it returns the outcome that the operation would have outside
// a transaction.
type eventOp struct {
	check func() string
	do    func()
}

// eventOps returns the operations of one transaction item. Publishes add their outcomes to `to`.
func (s *Server) eventOps(item *almanacv1.TxnItem, to *almanacv1.CommitResponse) (list []eventOp, err error) {
	publish, cancel, move, ack := item.GetPublish(), item.GetCancel(), item.GetReschedule(), item.GetAck()
	t, err := s.topic(publish.GetTopic() + cancel.GetTopic() + move.GetTopic() + ack.GetTopic())
	if err != nil {
		return nil, err
	}
	for _, e := range publish.GetEvents() {
		partition := t.partitionOf(e, publish.GetPartition())
		list = append(list, eventOp{func() string {
			no := t.check(e, partition, true)
			if no == nil || no.GetOutcome() == almanacv1.PublishOutcome_PUBLISH_OUTCOME_DUPLICATE {
				return ""
			}
			return no.GetOutcome().String()
		}, func() { to.PublishOutcomes = append(to.PublishOutcomes, t.publish(e, partition, false).GetOutcome()) }})
	}
	for _, ref := range cancel.GetEvents() {
		if item.GetIfPending() && t.pending(ref) != "" {
			continue
		}
		list = append(list, eventOp{func() string { return t.pending(ref) }, func() { t.cancel(ref) }})
	}
	if move != nil {
		list = append(list, eventOp{func() string { return t.pending(move.GetEvent()) }, func() { t.reschedule(move) }})
	}
	if ack != nil {
		g, err := s.group(ack.GetTopic(), ack.GetGroup())
		if err != nil {
			return nil, err
		}
		x := &session{s: s, t: t, g: g}
		for _, a := range ack.GetAcks() {
			for i, at := range a.GetPositions() {
				one := &almanacv1.Ack{
					Partition: a.GetPartition(), Generation: a.GetGeneration(), Positions: []*almanacv1.Position{at},
				}
				if n := len(a.GetAttempts()); n > 0 {
					one.Attempts = a.GetAttempts()[min(i, n-1):][:1]
				}
				list = append(list, eventOp{func() string {
					outcomes := x.settle(one, x.mayAck).GetOutcomes()
					if len(outcomes) == 1 && outcomes[0] == almanacv1.AckOutcome_ACK_OUTCOME_DONE {
						return ""
					}
					return append(outcomes, almanacv1.AckOutcome_ACK_OUTCOME_NOT_FOUND)[0].String()
				}, func() { x.settle(one, x.acked) }})
			}
		}
	}
	return list, nil
}

// pending returns "" if a transaction can cancel or reschedule the event. Otherwise it returns the
// reason, as the name of an EventAnswer.
func (t *topic) pending(ref *almanacv1.EventRef) string {
	e := t.find(ref)
	switch {
	case e == nil:
		return almanacv1.EventAnswer_EVENT_ANSWER_NOT_FOUND.String()
	case e.cancelled:
		return almanacv1.EventAnswer_EVENT_ANSWER_ALREADY_CANCELLED.String()
	case e.GetPosition().GetDueMs() <= time.Now().UnixMilli():
		return almanacv1.EventAnswer_EVENT_ANSWER_ALREADY_DUE.String()
	}
	return ""
}

// allEventOps returns all event operations of a transaction, or an error if one of them cannot be
// applied.
func (s *Server) allEventOps(r *almanacv1.CommitRequest, to *almanacv1.CommitResponse) (all []eventOp, err error) {
	for i, item := range r.GetItems() {
		if item.GetPut() != nil || item.GetDelete() != nil {
			continue
		}
		list, err := s.eventOps(item, to)
		if err != nil {
			return nil, err
		}
		for j, a := range list {
			if answer := a.check(); answer != "" {
				cause := Error(codes.FailedPrecondition, "item_refused", "an event operation was rejected: "+answer)
				cause.Detail.Refused = &almanacv1.RefusedItem{Item: uint32(i), Event: uint32(j), Answer: answer}
				return nil, withStatus(cause)
			}
		}
		all = append(all, list...)
	}
	return all, nil
}
