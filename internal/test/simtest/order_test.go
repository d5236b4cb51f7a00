package simtest

import (
	"fmt"
	"hash/fnv"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// orderedGroup is the group in ordered mode.
const orderedGroup = base.GroupID(2)

// orderingKey returns the ordering key of an event; many events have none.
func orderingKey(id string) []byte {
	h := fnv.New32a()
	_, _ = fmt.Fprint(h, id)
	if n := h.Sum32() % 5; n < 3 {
		return fmt.Appendf(nil, "k%d", n)
	}
	return nil
}

// orderBook checks what the ordered group gets (invariant 6). When one of its members gets an event
// for the first time, the group must be done with all earlier ones of the same key: whoever got the
// latest delivery of such an event must have acked it, or given it up.
type orderBook struct {
	w     *World
	lines map[string][]*inLine // by partition and key
}

// inLine is an event of a key.
type inLine struct {
	id       string
	position base.Position
	delivery // the latest
	seen     bool
	settled  bool // by the member that got this delivery
	changed  bool // somebody wants to cancel or move it
}

// delivery tells the deliveries of an event apart.
type delivery struct {
	generation uint64
	attempt    uint32
}

func (d delivery) before(o delivery) bool {
	return d.generation < o.generation || d.generation == o.generation && d.attempt < o.attempt
}

func deliveryOf(d *wire.Delivery) delivery { return delivery{d.Generation, d.Attempt} }

// find returns an event that has an ordering key, and adds it if it is new; nil if it has none.
func (b *orderBook) find(id string, p base.Partition, pos base.Position) *inLine {
	key := orderingKey(id)
	if key == nil {
		return nil
	}
	name := fmt.Sprint(p, string(key))
	for _, e := range b.lines[name] {
		if e.id == id {
			return e
		}
	}
	e := &inLine{id: id, position: pos}
	b.lines[name] = append(b.lines[name], e)
	return e
}

// changes notes that somebody is about to cancel or move an event.
func (b *orderBook) changes(e knownEvent) {
	if l := b.find(e.id, e.partition, e.handle); l != nil {
		l.changed = true
	}
}

func (b *orderBook) delivered(d *wire.Delivery) {
	e := b.find(d.Event.MessageID, d.Partition.Partition, d.Event.Position)
	if e == nil {
		return
	}
	if first := !e.seen; first {
		for _, other := range b.lines[fmt.Sprint(d.Partition.Partition, string(d.Event.OrderingKey))] {
			if other.position.Compare(d.Event.Position) < 0 && !other.changed && !other.settled {
				b.w.violated("invariant 6: %s was delivered before the group was done with %s, and both have key %s",
					e.id, other.id, d.Event.OrderingKey)
			}
		}
	}
	if now := deliveryOf(d); !e.seen || e.before(now) {
		e.delivery, e.seen, e.settled = now, true, false
	}
}

// settles notes that a member acks a delivery, or gives its event up.
func (b *orderBook) settles(d *wire.Delivery) {
	if e := b.find(d.Event.MessageID, d.Partition.Partition, d.Event.Position); e != nil &&
		e.delivery == deliveryOf(d) {
		e.settled = true
	}
}

// groupPolicy lets only members give events up, because they often forget an ack.
func groupPolicy(g base.GroupID) timeline.Policy {
	p := timeline.Policy{
		AckDeadlineMS: ackTimeout.Milliseconds(), BackoffMS: 50, BackoffMaxMS: 500, MaxAttempts: 1000,
		MaxDeliveries: 1000,
	}
	if g == orderedGroup {
		p.Mode = timeline.Ordered
	}
	return p
}
