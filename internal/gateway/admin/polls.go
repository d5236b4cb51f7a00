package admin

import (
	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

// countUnaryEvents counts the deliveries and acks of a successful unary call. Those of streams are
// counted by countedStream.
func (s *Server) countUnaryEvents(req, resp any) {
	switch r := req.(type) {
	case *almanacv1.ReceiveRequest:
		if received, _ := resp.(*almanacv1.ReceiveResponse); len(received.GetEvents()) > 0 {
			s.CountDelivered(r.GetTopic(), r.GetGroup(), &almanacv1.Deliveries{Events: received.GetEvents()})
		}
	case *almanacv1.UpdateDeliveriesRequest:
		updated, _ := resp.(*almanacv1.UpdateDeliveriesResponse)
		s.countSettled(r.GetTopic(), r.GetGroup(), updated.GetResults())
	case *almanacv1.CommitRequest:
		s.countCommitted(acksOf(r))
	}
}

func (s *Server) countSettled(topic, group string, results []*almanacv1.Settled) {
	for _, r := range results {
		if r.GetOutcome() != almanacv1.AckOutcome_ACK_OUTCOME_EXTENDED {
			s.CountAck(topic, group,
				&almanacv1.AckResult{Error: r.GetError(), Outcomes: []almanacv1.AckOutcome{r.GetOutcome()}})
		}
	}
}

// groupAcks is the number of events that an item of a transaction acks for a group.
type groupAcks struct {
	group  groupName
	events int
}

func acksOf(r *almanacv1.CommitRequest) (list []groupAcks) {
	for _, item := range r.GetItems() {
		if ack := item.GetAck(); ack != nil {
			n := len(ack.GetDeliveryIds())
			for _, a := range ack.GetAcks() {
				n += len(a.GetPositions())
			}
			list = append(list, groupAcks{groupName{ack.GetTopic(), ack.GetGroup()}, n})
		}
	}
	return list
}

// countCommitted counts the acks of a transaction that has committed.
func (s *Server) countCommitted(list []groupAcks) {
	for _, a := range list {
		s.metrics.add(eventsAcked, a.events, outcomeNames[almanacv1.AckOutcome_ACK_OUTCOME_DONE])
		s.groups.add(a.group, 0, a.events, 0)
	}
}
