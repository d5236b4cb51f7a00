package events

import "github.com/almanacdb/almanac/internal/network/wire"

// memoryState tracks whether the node has enough memory to buffer more deliveries from a range. It
// works like a circuit breaker.
type memoryState uint8

const (
	memoryAvailable memoryState = iota
	memoryProbing               // memory ran out earlier; request a single delivery as a probe
	memoryExhausted             // memory ran out; grant no more credits until the next periodic refresh
)

// allowed returns how many of the client's credits can be passed on to the leader. The caller must
// hold sub.mu.
//
// If the client is slow, some credits are withheld, so that the buffered deliveries fit into this
// range's memory budget. The method estimates the size of future deliveries from recent ones. It
// always allows at least one delivery, unless a recent delivery did not fit into memory.
func (l *rangeSubscription) allowed() uint64 {
	share := l.sub.gateway.opts.Deliveries
	if share == nil {
		return min(l.granted, l.throttle.limit())
	}
	may := l.received - uint64(l.held)
	switch l.memory {
	case memoryExhausted:
		return l.sentCredit
	case memoryProbing:
		may++
	default:
		budget := min(max(share.Limit()/32, 64<<10), 4<<20)
		may += uint64(max(1, budget/int64(l.sub.average)))
	}
	return max(l.sentCredit, min(l.granted, may, l.throttle.limit()))
}

// hasFullBuffer reports whether the subscription uses about a quarter of the memory that all share.
// That happens if events are much larger than `allowed` has assumed. The caller holds sub.mu.
func (s *Subscription) hasFullBuffer() bool {
	share := s.gateway.opts.Deliveries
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

// probeMemory is called after the node ran out of memory for deliveries. It allows a single
// delivery, to test whether memory is available again.
func (l *rangeSubscription) probeMemory() {
	l.sub.mu.Lock()
	defer l.sub.mu.Unlock()
	if l.memory == memoryExhausted {
		l.memory = memoryProbing
	}
}
