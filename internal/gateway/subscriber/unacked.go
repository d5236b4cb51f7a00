package subscriber

import (
	"slices"
	"sync"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/gateway/apimsg"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// unackedSet are the last deliveries of a stream that the client has neither acked nor refused. They say
// which events an ack with up_to is about.
type unackedSet struct {
	limit int // number of deliveries to remember

	mu         sync.Mutex
	n          int
	sent       uint64                               // number of deliveries so far
	partitions map[base.Partition][]unackedDelivery // in the order of delivery
}

// unackedDelivery is a delivery of one partition.
type unackedDelivery struct {
	position   base.Position
	generation uint64
	attempt    uint32
	number     uint64 // of the delivery in the stream, from 0
}

// first returns the number of the first delivery that the client has; ok is false if it has none.
func (h *unackedSet) first() (number uint64, ok bool) {
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, list := range h.partitions {
		if !ok || list[0].number < number {
			number, ok = list[0].number, true
		}
	}
	return number, ok
}

// add remembers deliveries that are about to be sent. If there are too many, it forgets earlier
// ones of the same partitions.
func (h *unackedSet) add(batch []wire.Delivery) {
	h.mu.Lock()
	defer h.mu.Unlock()
	if h.partitions == nil {
		h.partitions = map[base.Partition][]unackedDelivery{}
	}
	for i := range batch {
		d := &batch[i]
		list := h.partitions[d.Partition.Partition]
		if h.n >= h.limit && len(list) > 0 {
			list = list[1:]
			h.n--
		}
		h.partitions[d.Partition.Partition] = append(list, unackedDelivery{d.Event.Position, d.Generation, d.Attempt, h.sent})
		h.n++
		h.sent++
	}
}

// remove forgets events that the client acked or refused.
func (h *unackedSet) remove(partition uint32, settled []base.Position) {
	h.mu.Lock()
	defer h.mu.Unlock()
	list := h.partitions[base.Partition(partition)]
	before := len(list)
	for _, p := range settled {
		switch i := indexOf(list, p); i {
		case -1:
		case 0: // clients mostly settle events in order
			list = list[1:]
		default:
			list = slices.Delete(list, i, i+1)
		}
	}
	h.setList(partition, list, before)
}

// has says whether the client has neither acked nor refused a delivery.
func (h *unackedSet) has(d *wire.Delivery) bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	return indexOf(h.partitions[d.Partition.Partition], d.Event.Position) >= 0
}

func indexOf(list []unackedDelivery, p base.Position) int {
	return slices.IndexFunc(list, func(e unackedDelivery) bool { return e.position == p })
}

// setList replaces the list of a partition. h.mu is held.
func (h *unackedSet) setList(partition uint32, list []unackedDelivery, before int) {
	h.n += len(list) - before
	if len(list) == 0 {
		delete(h.partitions, base.Partition(partition))
		return
	}
	h.partitions[base.Partition(partition)] = list
}

// upTo takes the events out that an ack with up_to is about, and returns them as the list that the
// client did not send. If the client settled the event before, or got it from another stream, the
// ack is about this event alone.
func (h *unackedSet) upTo(m *almanacv1.Ack) timeline.SettleBatch {
	h.mu.Lock()
	defer h.mu.Unlock()
	list, last := h.partitions[base.Partition(m.GetPartition())], apimsg.Position(m.GetUpTo())
	end := indexOf(list, last) + 1
	if end == 0 {
		return timeline.SettleBatch{
			Generation: m.GetGeneration(), Acks: []base.Position{last}, Attempts: m.GetAttempts(),
		}
	}
	batch := timeline.SettleBatch{Generation: list[end-1].generation}
	for _, e := range list[:end] {
		if e.generation == batch.Generation { // the group gets the others again, because it was reset
			batch.Acks, batch.Attempts = append(batch.Acks, e.position), append(batch.Attempts, e.attempt)
		}
	}
	h.setList(m.GetPartition(), list[end:], len(list))
	return batch
}

// restore remembers the events again that an ack with up_to did not settle, so that the client can
// repeat it. Without outcomes it settled none.
func (h *unackedSet) restore(b *timeline.SettleBatch, outcomes []timeline.Outcome) {
	h.mu.Lock()
	defer h.mu.Unlock()
	var again []unackedDelivery
	for i, p := range b.Acks {
		if len(b.Attempts) == len(b.Acks) && (outcomes == nil || outcomes[i] == timeline.Full) {
			again = append(again, unackedDelivery{position: p, generation: b.Generation, attempt: b.Attempts[i]})
		}
	}
	list := h.partitions[b.Partition.Partition]
	h.setList(uint32(b.Partition.Partition), append(again, list...), len(list))
}
