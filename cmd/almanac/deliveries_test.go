package main

import (
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
)

// receive returns the jobs of a queue that one poll gets.
func (s *shell) receive(queue string) []*almanacv1.Delivery {
	s.t.Helper()
	received, err := almanacv1.NewEventsClient(s.node().Client().Conn()).Receive(s.t.Context(),
		&almanacv1.ReceiveRequest{Topic: queue, Group: client.QueueGroup, Max: 1000})
	if err != nil {
		s.t.Fatal(err)
	}
	return received.Events
}

func (s *shell) settle(queue, deliveryID string, action almanacv1.DeliveryAction, delay time.Duration) {
	s.t.Helper()
	update := &almanacv1.DeliveryUpdate{Id: deliveryID, Action: action, DurationMs: delay.Milliseconds()}
	settled, err := almanacv1.NewEventsClient(s.node().Client().Conn()).UpdateDeliveries(s.t.Context(),
		&almanacv1.UpdateDeliveriesRequest{
			Topic: queue, Group: client.QueueGroup, Updates: []*almanacv1.DeliveryUpdate{update},
		})
	if err != nil || settled.Results[0].Error != nil {
		s.t.Fatalf("%v: %v, %v", update, settled, err)
	}
}
