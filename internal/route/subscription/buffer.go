package subscription

import (
	"slices"

	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/network/admission"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/session"
)

// A delivery occupies Options.Deliveries from its arrival until it has been sent to the client.
// Credits count events and not bytes, so the gateway estimates sizes from the latest deliveries.

const (
	// largeBytes is the size from which an event is too expensive to request on the chance that it
	// fits. A subscription that holds more than this must also leave a quarter of the memory to
	// others.
	largeBytes = 64 << 10
	// firstAverage is the initial estimate of a delivery's size in bytes, used until a delivery has
	// arrived.
	firstAverage = 4 << 10
	// queuedOverhead is the approximate memory size of a queued delivery in bytes, excluding its
	// event.
	queuedOverhead = 192
)

// buffer holds a subscription's deliveries that have not been passed to the client, and accounts
// for their memory.
type buffer struct {
	pool       *admission.Pool // may be nil
	freed      chan<- struct{} // see Manager.memoryFreed
	queue      []queued
	reserved   int // bytes of the deliveries that are queued or being sent
	sending    int // the part of that for the deliveries that Next last returned
	average    int // moving average of the size of a delivery, in bytes
	latestSize int // the average in the latest batch alone, or 0
}

// queued is a delivery that is waiting to be passed to the client. It always belongs to the session
// that is currently open with its range.
type queued struct {
	from     *rangeSubscription
	number   uint64
	delivery wire.Delivery
	bytes    int // memory reserved for the delivery
	at       clock.Mono
}

// add queues as many deliveries of a batch as fit, and returns their number.
func (b *buffer) add(from *rangeSubscription, first uint64, deliveries []wire.Delivery, now clock.Mono) int {
	sizes, sum := b.weigh(deliveries)
	n := b.reserveBatch(sizes, sum)
	b.queue = slices.Grow(b.queue, n)
	for i := range n {
		b.queue = append(b.queue, queued{
			from: from, number: first + uint64(i), delivery: deliveries[i], bytes: sizes[i], at: now,
		})
	}
	return n
}

// dropFirst removes n deliveries from the queue, but leaves their memory reserved.
func (b *buffer) dropFirst(n int) {
	clear(b.queue[:n])
	b.queue = b.queue[n:]
}

// weigh returns the estimated memory size of each delivery, and the sum of those sizes. It also
// updates the moving average, which rises at once and falls slowly.
func (b *buffer) weigh(deliveries []wire.Delivery) (sizes []int, sum int) {
	sizes = make([]int, len(deliveries))
	for i := range deliveries {
		sizes[i] = queuedOverhead + deliveries[i].Event.Weight()
		sum += sizes[i]
	}
	b.latestSize = sum / len(sizes)
	b.average = max(b.latestSize, (7*b.average+b.latestSize)/8)
	return sizes, sum
}

// reserveBatch takes the memory for as many deliveries as fit, and returns their number.
func (b *buffer) reserveBatch(sizes []int, sum int) (n int) {
	if b.isFull() {
		return 0
	}
	if b.reserve(sum) {
		return len(sizes)
	}
	for n < len(sizes) && b.reserve(sizes[n]) {
		n++
	}
	return n
}

// reserve takes n bytes, and reports whether they were available.
func (b *buffer) reserve(n int) bool {
	if !b.leavesReserve(n) || !b.pool.Take(n) {
		return false
	}
	b.reserved += n
	return true
}

// free undoes reserve.
func (b *buffer) free(n int) {
	b.reserved -= n
	b.pool.Put(n)
	if n > largeBytes {
		signal(b.freed)
	}
}

// freeSent frees the memory of the deliveries that Next last returned.
func (b *buffer) freeSent() {
	b.free(b.sending)
	b.sending = 0
}

// leavesReserve reports whether the buffer can hold n more bytes without taking the memory that is
// left to subscriptions with small needs.
func (b *buffer) leavesReserve(n int) bool {
	if b.pool == nil || b.reserved+n <= largeBytes {
		return true
	}
	quarter := b.pool.Limit() / 4
	return b.pool.Used() <= quarter || b.pool.Used()+int64(n) <= 3*quarter
}

// isFull reports whether the buffer uses about a quarter of the memory that all share. That happens
// if events are much larger than rangeSubscription.limit has assumed.
func (b *buffer) isFull() bool {
	if b.pool == nil || len(b.queue) == 0 {
		return false
	}
	return int64(b.sending+len(b.queue)*b.average) > b.pool.Limit()/4
}

func (b *buffer) hasLargeEvents() bool { return b.average > largeBytes }

// mayRequest reports whether a leader should read another event.
func (b *buffer) mayRequest() bool {
	if !b.hasLargeEvents() {
		return true
	}
	return b.leavesReserve(b.average) && !b.isFull()
}

// memoryState tracks whether the node has enough memory to buffer more deliveries from a range. It
// works like a circuit breaker.
type memoryState uint8

const (
	memoryAvailable memoryState = iota
	memoryProbing               // memory ran out earlier; request a single delivery as a probe
	memoryExhausted             // memory ran out; grant no more credits until probeMemory
)

// limit says which of the client's credits can be passed on to the leader. The caller must hold
// sub.mu.
//
// If the client is slow, some credits are withheld, so that the buffered deliveries fit into this
// range's memory budget. The limit allows at least one delivery, unless a recent one did not fit.
func (r *rangeSubscription) limit() session.Limit {
	limit := session.NoLimit()
	if r.throttle != nil {
		limit.Total = r.throttle.credit
	}
	b := &r.sub.buffer
	if b.pool == nil {
		return limit
	}
	limit.Revoke = b.hasLargeEvents() // The leader's credits were meant for small events.
	switch r.memory {
	case memoryExhausted:
		limit.Total = 0
	case memoryProbing:
		limit.Ahead = 1
	default:
		budget := min(max(b.pool.Limit()/32, 64<<10), 4<<20)
		limit.Ahead = uint64(max(1, budget/int64(b.average)))
	}
	return limit
}

// dropWithheldCredits forgets the credits that the leader cannot get yet. They would outlast their
// polls, and each would then fetch an event only to return it. The polls that still wait grant new
// ones. The caller must hold sub.mu.
func (r *rangeSubscription) dropWithheldCredits() {
	r.machine.DropWithheldCredits(r.limit())
	if !r.awaitsTurn() {
		r.noteUsedCredits()
	}
}

// checkMemory withholds new credits if their deliveries would not fit. The caller must hold sub.mu.
func (r *rangeSubscription) checkMemory() {
	if !r.sub.buffer.mayRequest() && r.machine.HasUnsentCredits(r.limit()) {
		r.memory = memoryExhausted
		r.sub.poke()
	}
}

// awaitedMemory returns the channel that signals free memory, or nil if the range needs none.
func (r *rangeSubscription) awaitedMemory() <-chan struct{} {
	r.sub.mu.Lock()
	defer r.sub.mu.Unlock()
	if r.memory != memoryExhausted {
		return nil
	}
	return r.sub.manager.memoryFreed
}

// probeMemory is called after the node ran out of memory for deliveries. It allows a single
// delivery, to test whether memory is available again.
func (r *rangeSubscription) probeMemory() {
	r.sub.mu.Lock()
	defer r.sub.mu.Unlock()
	if r.memory == memoryExhausted && r.sub.buffer.mayRequest() {
		r.memory = memoryProbing
	}
}
