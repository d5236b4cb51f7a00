package subscriber

import (
	"fmt"
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/gateway/apimsg"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

func TestDeliveriesAreChunkedBySizeAndCount(t *testing.T) {
	small := make([]wire.Delivery, apimsg.MaxDeliveries+1)
	if n := deliveriesIn(small); n != apimsg.MaxDeliveries {
		t.Errorf("%d small ones in a message", n)
	}
	big := []wire.Delivery{
		{Event: timeline.Event{Payload: make([]byte, 2*apimsg.MaxDeliveryBytes)}},
		{Event: timeline.Event{Payload: make([]byte, apimsg.MaxDeliveryBytes/2)}},
		{Event: timeline.Event{Headers: []timeline.Header{{Value: make([]byte, apimsg.MaxDeliveryBytes/2)}}}},
	}
	if n := deliveriesIn(big); n != 1 {
		t.Errorf("%d deliveries with one above the size", n)
	}
	if n := deliveriesIn(big[1:]); n != 1 {
		t.Errorf("%d deliveries, two are above the size", n)
	}
}

func delivery(seq uint64) wire.Delivery {
	return wire.Delivery{
		Partition: base.PartitionID{Topic: 5, Partition: 1}, Attempt: 2,
		Event: timeline.Event{
			Position: base.Position{DueMS: 100, Seq: seq}, MessageID: fmt.Sprint("m", seq), Payload: []byte("p"),
			OrderingKey: []byte("o"), Headers: []timeline.Header{{Name: "h", Value: []byte("v")}},
		},
	}
}
