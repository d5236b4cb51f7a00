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
		s.CountSettled(r.GetTopic(), r.GetGroup(), updated.GetResults())
	case *almanacv1.CommitRequest:
		s.countCommitted(acksOf(r))
	}
}

// CountSettled counts the results of a group's acks and nacks.
func (s *Server) CountSettled(topic, group string, results []*almanacv1.Settled) {
	for len(results) > 0 {
		outcome, failure := results[0].GetOutcome(), results[0].GetError()
		n := 1 // Equal results are counted at once.
		for n < len(results) && results[n].GetOutcome() == outcome && results[n].GetError() == failure {
			n++
		}
		results = results[n:]
		if outcome == almanacv1.AckOutcome_ACK_OUTCOME_EXTENDED {
			continue
		}
		done := s.metrics.ack(&almanacv1.AckResult{Error: failure, Outcomes: []almanacv1.AckOutcome{outcome}}, n)
		if done > 0 {
			s.groups.add(groupName{topic, group}, 0, done, 0)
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
