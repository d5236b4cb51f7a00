package subscription

import "github.com/almanacdb/almanac/internal/network/wire"

// A delivery occupies Options.Deliveries from its arrival until it has been sent to the client.
// Credits count events and not bytes, so the gateway estimates sizes from the latest deliveries.

// largeBytes is the size from which an event is too expensive to request on the chance that it
// fits. A subscription that holds more than this must also leave a quarter of the memory to others.
const largeBytes = 64 << 10

// memoryState tracks whether the node has enough memory to buffer more deliveries from a range. It
// works like a circuit breaker.
type memoryState uint8

const (
	memoryAvailable memoryState = iota
	memoryProbing               // memory ran out earlier; request a single delivery as a probe
	memoryExhausted             // memory ran out; grant no more credits until probeMemory
)

// allowed returns how many of the client's credits can be passed on to the leader. The caller must
// hold sub.mu.
//
// If the client is slow, some credits are withheld, so that the buffered deliveries fit into this
// range's memory budget. The method estimates the size of future deliveries from recent ones. It
// always allows at least one delivery, unless a recent delivery did not fit into memory.
func (l *rangeSubscription) allowed() uint64 {
	share := l.sub.manager.opts.Deliveries
	if share == nil {
		return min(l.granted, l.throttle.limit())
	}
	least := l.sentCredit
	if l.sub.hasLargeEvents() {
		least = l.received // This revokes the credits that were meant for small events.
	}
	may := l.received - uint64(l.held)
	switch l.memory {
	case memoryExhausted:
		return least
	case memoryProbing:
		may++
	default:
		budget := min(max(share.Limit()/32, 64<<10), 4<<20)
		may += uint64(max(1, budget/int64(l.sub.average)))
	}
	return max(least, min(l.granted, may, l.throttle.limit()))
}

// dropWithheldCredits forgets the credits that the leader cannot get yet. They would outlast their
// polls, and each would then fetch an event only to return it. The polls that still wait grant new
// ones. The caller must hold sub.mu.
func (l *rangeSubscription) dropWithheldCredits() {
	l.granted = max(l.allowed(), l.received)
	l.unusedCredit = int(l.granted - l.received)
	if !l.awaitsTurn() {
		l.useCredits(0)
	}
}

func (s *Subscription) hasLargeEvents() bool { return s.average > largeBytes }

// leavesReserve reports whether the subscription can hold n more bytes without taking the memory
// that is left to those with small needs. The caller must hold mu.
func (s *Subscription) leavesReserve(n int) bool {
	pool := s.manager.opts.Deliveries
	if pool == nil || s.reserved+n <= largeBytes {
		return true
	}
	quarter := pool.Limit() / 4
	return pool.Used() <= quarter || pool.Used()+int64(n) <= 3*quarter
}

// reserve takes n bytes, and reports whether they were available. The caller must hold mu.
func (s *Subscription) reserve(n int) bool {
	if !s.leavesReserve(n) || !s.manager.opts.Deliveries.Take(n) {
		return false
	}
	s.reserved += n
	return true
}

// reserveBatch takes the memory for as many deliveries as fit, and returns their number. The caller
// must hold mu.
func (s *Subscription) reserveBatch(each []int, sum int) (n int) {
	if s.hasFullBuffer() {
		return 0
	}
	if s.reserve(sum) {
		return len(each)
	}
	for n < len(each) && s.reserve(each[n]) {
		n++
	}
	return n
}

// free undoes reserve. The caller must hold mu.
func (s *Subscription) free(n int) {
	s.reserved -= n
	s.manager.opts.Deliveries.Put(n)
	if n > largeBytes {
		signal(s.manager.memoryFreed)
	}
}

// mayRequest reports whether a leader should read another event. The caller must hold mu.
func (s *Subscription) mayRequest() bool {
	return !s.hasLargeEvents() || (s.leavesReserve(s.average) && !s.hasFullBuffer())
}

// hasFullBuffer reports whether the subscription uses about a quarter of the memory that all share.
// That happens if events are much larger than `allowed` has assumed. The caller holds sub.mu.
func (s *Subscription) hasFullBuffer() bool {
	share := s.manager.opts.Deliveries
	return share != nil && len(s.queue) > 0 && int64(s.sending+len(s.queue)*s.average) > share.Limit()/4
}

// weigh returns the estimated memory size of each delivery, and the sum of those sizes. It also
// updates the moving average s.average. The caller holds sub.mu.
func (s *Subscription) weigh(deliveries []wire.Delivery) (each []int, sum int) {
	each = make([]int, len(deliveries))
	for i := range deliveries {
		each[i] = queuedOverhead + deliveries[i].Event.Weight()
		sum += each[i]
	}
	s.latestSize = sum / len(each)
	s.average = max(s.latestSize, (7*s.average+s.latestSize)/8)
	return each, sum
}

// checkMemory withholds new credits if their deliveries would not fit. The caller must hold sub.mu.
func (l *rangeSubscription) checkMemory() {
	if !l.sub.mayRequest() && l.allowed() > l.sentCredit {
		l.memory = memoryExhausted
		l.sub.poke()
	}
}

// awaitedMemory returns the channel that signals free memory, or nil if the range needs none.
func (l *rangeSubscription) awaitedMemory() <-chan struct{} {
	l.sub.mu.Lock()
	defer l.sub.mu.Unlock()
	if l.memory != memoryExhausted {
		return nil
	}
	return l.sub.manager.memoryFreed
}

// probeMemory is called after the node ran out of memory for deliveries. It allows a single
// delivery, to test whether memory is available again.
func (l *rangeSubscription) probeMemory() {
	l.sub.mu.Lock()
	defer l.sub.mu.Unlock()
	if l.memory == memoryExhausted && l.sub.mayRequest() {
		l.memory = memoryProbing
	}
}
