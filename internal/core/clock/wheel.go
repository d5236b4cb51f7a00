package clock

import (
	"math/bits"
	"time"
)

const (
	wheelBits   = 6
	wheelSlots  = 1 << wheelBits
	wheelLevels = 11 // 11 levels of 6 bits each can represent any Mono value
)

// Handle identifies an item in a Wheel until the item fires or is cancelled. 0 is not a valid
// handle.
type Handle uint64

// Wheel is a hierarchical timing wheel, which holds items until their deadlines. Add and Cancel
// take constant time. An item moves to a lower level as its deadline approaches, and does so at
// most ten times. The Wheel reuses its memory but never shrinks. It is not safe for concurrent use.
//
// The Wheel measures time in ticks. It treats a tick count as a number in base 64, and has one
// level for each digit. To place an item, it compares the item's deadline with the current time,
// and finds the highest digit that differs. The position of that digit selects the level, and the
// deadline's digit selects the slot. Items on lower levels are therefore due first. Within a level,
// lower slots are due first.
type Wheel[T any] struct {
	tick   time.Duration
	now    uint64 // the current tick; no item is due earlier
	firing bool
	levels [wheelLevels]wheelLevel
	nodes  []wheelNode[T] // index 0 is reserved to mean "no node"
	free   uint32         // head of the list of unused nodes
	count  int
}

type wheelLevel struct {
	used  uint64 // bit i is set if slot i has items
	slots [wheelSlots]wheelList
}

type wheelList struct{ first, last uint32 }

type wheelNode[T any] struct {
	due        uint64 // tick at which the item is due
	prev, next uint32
	generation uint32 // an odd value means that this node holds an item
	level      uint8
	slot       uint8
	item       T
}

// NewWheel returns an empty timing wheel whose current time is `now`. The duration `tick` is the
// wheel's resolution, and must be positive.
func NewWheel[T any](tick time.Duration, now Mono) *Wheel[T] {
	return &Wheel[T]{
		tick: tick, now: uint64(max(0, now)) / uint64(tick),
		nodes: make([]wheelNode[T], 1),
	}
}

// Len returns the number of items.
func (w *Wheel[T]) Len() int { return w.count }

// Add adds an item, and rounds its deadline up to a whole tick. If the deadline has already passed,
// the next Advance fires the item. When Add is called from a callback of Advance, the item fires no
// earlier than the next tick.
func (w *Wheel[T]) Add(deadline Mono, item T) Handle {
	due := max(w.ticksUp(deadline), w.now)
	if w.firing && due == w.now {
		due++
	}
	i := w.free
	if i != 0 {
		w.free = w.nodes[i].next
	} else {
		i = uint32(len(w.nodes))
		w.nodes = append(w.nodes, wheelNode[T]{})
	}
	n := &w.nodes[i]
	n.due, n.item = due, item
	n.generation++
	w.count++
	w.link(i)
	return Handle(n.generation)<<32 | Handle(i)
}

// Cancel removes an item. It returns false if the item was fired or cancelled before.
func (w *Wheel[T]) Cancel(h Handle) bool {
	i := uint32(h)
	if i == 0 || int(i) >= len(w.nodes) || w.nodes[i].generation != uint32(h>>32) {
		return false
	}
	w.unlink(i)
	w.release(i)
	return true
}

// Advance sets the wheel's time to `now`, and passes each item whose deadline has passed to the
// callback `fire`. Items fire in order of their ticks, and within one tick in the order in which
// they were added. The callback may call Add and Cancel, but not Advance.
func (w *Wheel[T]) Advance(now Mono, fire func(item T)) {
	target := uint64(max(0, now)) / uint64(w.tick)
	for {
		level, slot, at, ok := w.next()
		if !ok || at > target {
			break
		}
		w.now = at
		if level > 0 {
			w.cascade(level, slot)
		} else {
			w.fire(slot, fire)
		}
	}
	w.now = max(w.now, target)
}

// NextDeadline returns the time at which the caller should next call Advance. It returns false if
// the wheel is empty.
//
// The time is at most the earliest item's deadline, rounded up to a tick. It can be earlier,
// because Advance must also move items from the wheel's higher levels to its lower ones.
func (w *Wheel[T]) NextDeadline() (Mono, bool) {
	_, _, at, ok := w.next()
	if !ok {
		return 0, false
	}
	const last = uint64(1<<63 - 1)
	if at > last/uint64(w.tick) {
		return Mono(last), true
	}
	return Mono(at * uint64(w.tick)), true
}

// ticksUp converts m to ticks, rounding up.
func (w *Wheel[T]) ticksUp(m Mono) uint64 {
	if m <= 0 {
		return 0
	}
	t := uint64(m) / uint64(w.tick)
	if uint64(m)%uint64(w.tick) != 0 {
		t++
	}
	return t
}

// next returns the earliest non-empty slot and the tick at which it begins.
func (w *Wheel[T]) next() (level, slot int, at uint64, ok bool) {
	for level := range w.levels {
		used := w.levels[level].used
		if used == 0 {
			continue
		}
		slot := bits.TrailingZeros64(used)
		shift := level * wheelBits
		at := (w.now>>shift&^(wheelSlots-1) | uint64(slot)) << shift
		return level, slot, at, true
	}
	return 0, 0, 0, false
}

// cascade redistributes the items of a slot to the wheel's lower levels. It is called when the
// current tick reaches the start of that slot.
func (w *Wheel[T]) cascade(level, slot int) {
	l := &w.levels[level]
	i := l.slots[slot].first
	l.slots[slot] = wheelList{}
	l.used &^= 1 << slot
	for i != 0 {
		next := w.nodes[i].next
		w.link(i)
		i = next
	}
}

// fire empties one slot of the wheel's lowest level, and passes each item to the callback. It
// removes the items one at a time, so that the callback can still cancel those that remain.
func (w *Wheel[T]) fire(slot int, fire func(item T)) {
	w.firing = true
	defer func() { w.firing = false }()
	list := &w.levels[0].slots[slot]
	for list.first != 0 {
		i := list.first
		item := w.nodes[i].item
		w.unlink(i)
		w.release(i)
		fire(item)
	}
}

func (w *Wheel[T]) link(i uint32) {
	n := &w.nodes[i]
	level := 0
	if diff := n.due ^ w.now; diff != 0 {
		level = (bits.Len64(diff) - 1) / wheelBits
	}
	slot := int(n.due >> (level * wheelBits) & (wheelSlots - 1))
	l := &w.levels[level]
	list := &l.slots[slot]
	n.level, n.slot = uint8(level), uint8(slot)
	n.prev, n.next = list.last, 0
	if list.last != 0 {
		w.nodes[list.last].next = i
	} else {
		list.first = i
		l.used |= 1 << slot
	}
	list.last = i
}

func (w *Wheel[T]) unlink(i uint32) {
	n := &w.nodes[i]
	l := &w.levels[n.level]
	list := &l.slots[n.slot]
	if n.prev != 0 {
		w.nodes[n.prev].next = n.next
	} else {
		list.first = n.next
	}
	if n.next != 0 {
		w.nodes[n.next].prev = n.prev
	} else {
		list.last = n.prev
	}
	if list.first == 0 {
		l.used &^= 1 << n.slot
	}
}

// release frees a wheel node that has been unlinked from its list. Any Handle that refers to the
// node becomes invalid.
func (w *Wheel[T]) release(i uint32) {
	var none T
	n := &w.nodes[i]
	n.item = none
	n.generation++
	n.next, w.free = w.free, i
	w.count--
}
