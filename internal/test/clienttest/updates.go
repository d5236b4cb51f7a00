package clienttest

import (
	"context"
	"fmt"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

// deliveryIDFormat has a delivery's partition, generation, position and attempt.
const deliveryIDFormat = "%d %d %d %d %d"

func deliveryID(d *almanacv1.Delivery) string {
	return fmt.Sprintf(deliveryIDFormat, d.Partition, d.Generation, d.Position.DueMs, d.Position.Sequence, d.Attempt)
}

// parseDeliveryID returns the ack of a delivery.
func parseDeliveryID(id string) (*almanacv1.Ack, error) {
	at := new(almanacv1.Position)
	ack := &almanacv1.Ack{Positions: []*almanacv1.Position{at}, Attempts: make([]uint32, 1)}
	_, err := fmt.Sscanf(id, deliveryIDFormat,
		&ack.Partition, &ack.Generation, &at.DueMs, &at.Sequence, &ack.Attempts[0])
	return ack, err
}

// UpdateDeliveries implements Events.
func (s eventsServer) UpdateDeliveries(
	_ context.Context, r *almanacv1.UpdateDeliveriesRequest,
) (*almanacv1.UpdateDeliveriesResponse, error) {
	s.mu.Lock()
	g, err := s.group(r.GetTopic(), r.GetGroup())
	s.mu.Unlock()
	if err != nil {
		return nil, err
	}
	x := &session{s: s.Server, t: g.t, g: g}
	response := new(almanacv1.UpdateDeliveriesResponse)
	for _, u := range r.GetUpdates() {
		ack, err := parseDeliveryID(u.GetId())
		if err != nil {
			return nil, invalid("the delivery ID is not valid")
		}
		result := x.update(u, ack)
		settled := &almanacv1.Settled{Error: result.GetError()}
		if len(result.GetOutcomes()) > 0 {
			settled.Outcome = result.GetOutcomes()[0]
		}
		response.Results = append(response.Results, settled)
	}
	return response, nil
}

func (x *session) update(u *almanacv1.DeliveryUpdate, ack *almanacv1.Ack) *almanacv1.AckResult {
	switch u.GetAction() {
	case almanacv1.DeliveryAction_DELIVERY_ACTION_ACK:
		return x.ack(ack)
	case almanacv1.DeliveryAction_DELIVERY_ACTION_EXTEND:
		return x.extend(ack, u.GetDurationMs())
	}
	return x.nack(&almanacv1.Nack{
		Partition: ack.Partition, Generation: ack.Generation, Positions: ack.Positions, Attempts: ack.Attempts,
		DelayMs: u.GetDurationMs(), Error: u.GetError(),
		GiveUp: u.GetAction() == almanacv1.DeliveryAction_DELIVERY_ACTION_GIVE_UP,
		Snooze: u.GetAction() == almanacv1.DeliveryAction_DELIVERY_ACTION_SNOOZE,
	})
}

// extend moves the ack deadline of a delivery that its member still holds.
func (x *session) extend(delivery *almanacv1.Ack, byMS int64) *almanacv1.AckResult {
	x.s.mu.Lock()
	defer x.s.mu.Unlock()
	defer x.t.wake()
	return x.settle(delivery, func(_ *event, p *progress, attempt uint32) almanacv1.AckOutcome {
		if p.holder == nil || attempt != p.attempts {
			return almanacv1.AckOutcome_ACK_OUTCOME_EXPIRED
		}
		now := time.Now().UnixMilli()
		p.untilMS = now + byMS
		p.holder.movedMS = now
		p.holder.stalled = false
		return almanacv1.AckOutcome_ACK_OUTCOME_EXTENDED
	})
}
