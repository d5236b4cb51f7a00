package cronos

import (
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/command"
)

func TestNextMessagePacksOnlyWhatFits(t *testing.T) {
	for name, test := range map[string]struct {
		change func(s *member, ready []wire.Delivery)
		want   int // events in the field batch
	}{
		"many events":       {func(*member, []wire.Delivery) {}, maxPackedEvents},
		"another partition": {func(_ *member, ready []wire.Delivery) { ready[3].Partition.Partition = 1 }, 3},
		"another round":     {func(_ *member, ready []wire.Delivery) { ready[3].Generation = 1 }, 3},
		"a redelivery":      {func(_ *member, ready []wire.Delivery) { ready[3].Attempt = 2 }, 3},
		"default settings":  {func(s *member, _ []wire.Delivery) { s.packs = false }, 0},
		"a stream's start":  {func(s *member, _ []wire.Delivery) { s.singles = 1 }, 0},
		"large events": {func(_ *member, ready []wire.Delivery) {
			payload := make([]byte, 1<<20)
			for i := range ready {
				ready[i].Event.Payload = payload
			}
		}, 3},
	} {
		level := func() uint32 { return command.CronosLevel }
		s := &member{server: &Server{opts: Options{Level: level}}, name: groupName{"t", "g"}, number: 1, packs: true}
		ready := make([]wire.Delivery, 2*maxPackedEvents)
		for i := range ready {
			ready[i].Attempt = 1
		}
		test.change(s, ready)
		message := s.nextMessage(1, ready)
		id, err := parseDeliveryID(message.DeliveryId)
		if err != nil || len(message.Batch) != test.want || len(id.others) != max(0, test.want-1) {
			t.Errorf("%s: the batch has %d events, and its ID %d further ones: %v", name, len(message.Batch), len(id.others), err)
		}
		if (message.Event == nil) == (test.want == 0) || proto.Size(message) >= 4<<20 {
			t.Errorf("%s: the message has %d bytes, and event is set: %t", name, proto.Size(message), message.Event != nil)
		}
	}
}
