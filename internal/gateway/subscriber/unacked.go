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

// unackedSet tracks a stream's most recent deliveries that the client has neither acked nor nacked.
// It is used to find the events that a cumulative ack (up_to) acknowledges.
type unackedSet struct {
	limit int // maximum number of deliveries to track

	mu         sync.Mutex
	n          int
	sent       uint64                               // total number of deliveries ever added to the set
	partitions map[base.Partition][]unackedDelivery // each list is in delivery order
}

// unackedDelivery identifies one unacked delivery within its partition.
type unackedDelivery struct {
	position   base.Position
	generation uint64
	attempt    uint32
	number     uint64 // index of the delivery in the stream, starting at 0
}

// first returns the index, within the stream, of the oldest unacked delivery. It returns false if
// there is no unacked delivery.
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

// add records deliveries that are about to be sent. When the set is full, each new delivery evicts
// the oldest one of the same partition.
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
		h.partitions[d.Partition.Partition] = append(list,
			unackedDelivery{d.Event.Position, d.Generation, d.Attempt, h.sent})
		h.n++
		h.sent++
	}
}

// remove deletes the deliveries that the client has acked or nacked.
func (h *unackedSet) remove(partition uint32, settled []base.Position) {
	h.mu.Lock()
	defer h.mu.Unlock()
	list := h.partitions[base.Partition(partition)]
	before := len(list)
	for _, p := range settled {
		switch i := indexOf(list, p); i {
		case -1:
		case 0: // the event is first in the list; this is the usual case, because clients mostly ack in order
			list = list[1:]
		default:
			list = slices.Delete(list, i, i+1)
		}
	}
	h.setList(partition, list, before)
}

// has reports whether the client has neither acked nor nacked a delivery.
func (h *unackedSet) has(d *wire.Delivery) bool {
	h.mu.Lock()
	defer h.mu.Unlock()
	return indexOf(h.partitions[d.Partition.Partition], d.Event.Position) >= 0
}

func indexOf(list []unackedDelivery, p base.Position) int {
	return slices.IndexFunc(list, func(e unackedDelivery) bool { return e.position == p })
}

// setList replaces a partition's list of deliveries, and updates the total count. The argument
// `before` is the length of the old list. The caller must hold h.mu.
func (h *unackedSet) setList(partition uint32, list []unackedDelivery, before int) {
	h.n += len(list) - before
	if len(list) == 0 {
		delete(h.partitions, base.Partition(partition))
		return
	}
	h.partitions[base.Partition(partition)] = list
}

// upTo expands a cumulative ack (up_to) into an explicit list of acks, and removes those deliveries
// from the set.
//
// If the event that up_to names is not in the set, the list contains only that event. This happens
// if the client has already acked or nacked the event, or received it on another stream.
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
	generation := timeline.GroupGeneration(list[end-1].generation)
	batch := timeline.SettleBatch{Generation: generation}
	for _, e := range list[:end] {
		// Skip deliveries from an earlier generation. The consumer group has been reset since they
		// were sent, and will receive those events again.
		if timeline.GroupGeneration(e.generation) == generation {
			if e.generation != generation {
				batch.Generation = timeline.InRound(generation, timeline.AnyRound)
			}
			batch.Acks, batch.Attempts = append(batch.Acks, e.position), append(batch.Attempts, e.attempt)
		}
	}
	h.setList(m.GetPartition(), list[end:], len(list))
	return batch
}

// restore puts deliveries back into the set after a cumulative ack (up_to) failed for them. The
// client can then retry the ack. If `outcomes` is nil, the whole ack failed, and all its deliveries
// are put back.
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
