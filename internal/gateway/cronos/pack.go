package cronos

import (
	"math"

	"google.golang.org/protobuf/proto"

	"github.com/almanacdb/almanac/api/cronosdb"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/gateway/apimsg"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/command"
)

const (
	// maxPackedEvents is low, because a handler must finish all of them within one ack deadline.
	maxPackedEvents = 100
	// maxPackedBytes leaves room for the delivery ID and the framing, below gRPC's default limit.
	maxPackedBytes = 4<<20 - 16<<10
)

// nextMessage returns the message for the first of the ready deliveries, and for as many of the
// following ones as can share it.
func (s *member) nextMessage(group base.GroupID, ready []wire.Delivery) *cronosdb.Delivery {
	first := &ready[0]
	id := deliveryID{groupName: s.name, first: apimsg.IDOf(first, group)}
	message := &cronosdb.Delivery{
		Event:   eventOf(s.name.topic, first.Partition.Partition, &first.Event),
		Attempt: int32(first.Attempt), AckTimeoutMs: int32(min(first.DeadlineMS, math.MaxInt32)),
	}
	if s.server.opts.Level() >= command.CronosLevel { // Any node may receive the ack.
		id.member = s.number
	}
	if first.Failures == 0 && first.Unanswered == 0 { // Another stream may have skipped the event.
		message.Attempt = 1
	}
	if s.singles > 0 {
		s.singles--
	} else if s.packs && id.member != 0 {
		id.others = s.pack(message, ready)
	}
	message.DeliveryId = id.String()
	return message
}

// pack adds further deliveries to the message of the first, and returns their positions.
func (s *member) pack(message *cronosdb.Delivery, ready []wire.Delivery) (others []base.Position) {
	first := &ready[0]
	batch := []*cronosdb.Event{message.Event}
	bytes := proto.Size(message.Event)
	for i := 1; i < min(len(ready), maxPackedEvents); i++ {
		d := &ready[i]
		if !canShareMessage(first, d) || s.skips(d) {
			break
		}
		e := eventOf(s.name.topic, d.Partition.Partition, &d.Event)
		bytes += proto.Size(e)
		if bytes > maxPackedBytes {
			break
		}
		batch = append(batch, e)
		others = append(others, d.Event.Position)
	}
	if len(others) > 0 {
		message.Event = nil
		message.Batch = batch
	}
	return others
}

// canShareMessage excludes redeliveries. A nack fails a whole message, so one bad event would
// otherwise use up the attempts of its neighbours.
func canShareMessage(a, b *wire.Delivery) bool {
	return a.Attempt == 1 && b.Attempt == 1 && a.Partition == b.Partition && a.Generation == b.Generation
}
