package client

import (
	"slices"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/rpcerr"
	"github.com/almanacdb/almanac/client/internal/wire"
	"github.com/almanacdb/almanac/internal/core/membertime"
)

// streamHandler implements session.Handler. It passes what happens on a subscription's streams to
// the parts of the subscription.
type streamHandler struct{ *Subscription }

// Connecting queues the unconfirmed answers again. It also drops the prefetched events, because the
// server will redeliver them.
func (s streamHandler) Connecting() []*almanacv1.HeldEvent {
	held := s.heldEvents()
	s.inbox.restart(time.Now())
	s.updates.Restart()
	s.acks.Restart()
	return held
}

func (s streamHandler) Opened(opened *almanacv1.SubscribeOpened) {
	s.prefetch.setLimited(opened.GetLimited())
	s.inbox.setTimeout(time.Duration(opened.GetAckTimeoutMs()) * time.Millisecond)
	// An extension may have been lost with the last node, and so may the event.
	for _, d := range s.inbox.held {
		s.holds.Repeat(&d.Lease, time.Now(), 0)
	}
}

func (s streamHandler) Received(response *almanacv1.SubscribeResponse) *Error {
	switch r := response.GetResponse().(type) {
	case *almanacv1.SubscribeResponse_Notice:
		s.notice = rpcerr.FromProto(r.Notice)
	case *almanacv1.SubscribeResponse_Deliveries:
		s.notice = nil
		s.deliver(r.Deliveries.GetEvents())
		s.prefetch.setLimited(r.Deliveries.GetLimited())
	case *almanacv1.SubscribeResponse_AckResults:
		for _, result := range r.AckResults.GetResults() {
			if e := s.acks.Settle(result); e != nil {
				return e
			}
		}
	}
	return nil
}

func (s streamHandler) Outgoing(report bool) []*almanacv1.SubscribeRequest {
	if report {
		s.inbox.expire(time.Now())
	}
	return slices.Concat(s.prefetch.outgoingCredit(report), s.acks.Outgoing())
}

// Disconnected drops the prefetched events, which other members may get before the next stream.
func (s streamHandler) Disconnected() {
	s.inbox.restart(time.Now())
}

func (s streamHandler) Failed() { s.inbox.notifyAllLost() }

func (s streamHandler) Tick() {
	s.acks.RepeatLate(s.inbox.timeout)
	s.releaseIfCloseWaits()
}

func (s streamHandler) Queued() int { return len(s.inbox.queue) }

func (s streamHandler) Finished(streamFailed bool) bool {
	if streamFailed && s.mustLeave() {
		return false
	}
	return s.session.Closing() && s.acks.Len() == 0
}

// heldEvents lists the events that the member claims on a new stream.
func (s streamHandler) heldEvents() (list []*almanacv1.HeldEvent) {
	add := func(id wire.EventID, attempt uint32) {
		if attempt == 0 { // the application has acked an Event that it made up
			return
		}
		list = append(list, &almanacv1.HeldEvent{
			Partition: id.Partition, Position: id.Position(), Generation: id.Generation, Attempt: attempt,
		})
	}
	for id, d := range s.inbox.held {
		if d.state == deliveryTaken {
			add(id, d.Attempt)
		}
	}
	for _, a := range s.acks.Unconfirmed() {
		add(a.EventID, a.Attempt)
	}
	return list
}

// deliver adds received events to the inbox, where they wait until the application calls Next.
func (s streamHandler) deliver(events []*almanacv1.Delivery) {
	now := time.Now()
	for _, e := range events {
		s.inbox.setTimeout(time.Duration(e.GetDeadlineMs()) * time.Millisecond)
		d := &delivery{event: s.event(e, now)}
		d.Receipt = wire.Receipt{Attempt: e.GetAttempt(), DeliveryID: e.GetId()}
		s.inbox.arrive(d, s.acks.Absorb(d.event.id(), d.Receipt))
		if d.state != deliveryDone {
			continue
		}
		if original := s.inbox.held[d.ID]; original != nil {
			// The new delivery would otherwise have the group's ack deadline.
			s.holds.Repeat(&original.Lease, now, s.inbox.timeout)
		}
	}
	s.prefetch.afterDeliveries()
}

func (s streamHandler) event(d *almanacv1.Delivery, now time.Time) Event {
	e := Event{
		Topic: s.options.Topic, Partition: d.GetPartition(), Position: position(d.GetPosition()),
		MessageID: d.GetMessageId(), OrderingKey: d.GetOrderingKey(), Payload: d.GetPayload(),
		Attempt: d.GetAttempt(), Replayed: d.GetReplayed(), Failures: d.GetFailures(), ReceivedAt: now,
		Unanswered: d.GetUnanswered(), expiresIn: wire.Duration(d.GetExpiresInMs()),
		group: s.options.Group, groupID: s.session.GroupID(), generation: d.GetGeneration(),
	}
	for _, h := range d.GetHeaders() {
		e.Headers = append(e.Headers, Header{Name: h.GetName(), Value: h.GetValue()})
	}
	return e
}

// releaseIfCloseWaits gives the unacked events back if Close is still waiting for an ack, whose
// range may be unavailable. Normally the end of the stream does that.
func (s streamHandler) releaseIfCloseWaits() {
	closeWaits := s.session.Closing() && s.acks.Len() > 0
	if !closeWaits || time.Since(s.closedAt) < membertime.NodeSilence {
		return
	}
	s.prefetch.returnQueued()
	for _, d := range s.inbox.held {
		s.giveBack(&d.event)
	}
}
