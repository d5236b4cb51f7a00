package allocator

import (
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
)

// Leases tracks the read leases that the placement service has granted to nodes under its current
// leader.
//
// While a node holds a lease, its chain replicas serve reads from their local stores. Those reads
// would be stale if writes bypassed the replica. A chain may therefore drop a replica only after
// the lease has certainly expired, or after the replica has stopped serving (is fenced).
type Leases struct {
	length time.Duration
	begun  clock.Mono // start of this placement leader's term; the previous leader may have granted leases until then
	last   map[holder]clock.Mono
	// barred counts, for each node, the in-flight catalogue writes that rely on the node's lease
	// having expired. The node gets no new lease while its count is positive.
	barred map[holder]int
	denied map[holder]clock.Mono // for each node, the time until which it gets no lease
}

// LeaseLength is the duration of the read lease that the placement service grants to a node. It is
// longer than a leader election takes, and spans several heartbeat intervals.
const LeaseLength = 3 * time.Second

// holder identifies a lease holder by node ID and instance ID. The instance ID changes when a node
// loses its stores, so such a node counts as a different holder.
type holder struct {
	node     base.NodeID
	instance base.InstanceID
}

func holderOf(r base.ReplicaDescriptor) holder { return holder{r.Node, r.Instance} }

// NewLeases returns the lease table for a new leader of the placement service. The leader's term
// begins at the time `now`.
//
// The table treats each lease as valid for the duration `length`. For safety, the node that holds a
// lease considers it expired earlier. The node uses a shorter duration, and counts from when it
// sent the heartbeat that obtained the lease.
func NewLeases(length time.Duration, now clock.Mono) *Leases {
	return &Leases{
		length: length,
		begun:  now,
		last:   make(map[holder]clock.Mono),
		barred: make(map[holder]int),
		denied: make(map[holder]clock.Mono),
	}
}

// Grant reports whether a node may be granted a read lease, and records the lease if so. Call it
// after the node's heartbeat arrives, and before sending the response that carries the lease.
func (l *Leases) Grant(node base.NodeID, instance base.InstanceID, now clock.Mono) bool {
	h := holder{node, instance}
	if l.barred[h] > 0 {
		return false
	}
	if now < l.denied[h] {
		return false
	}
	delete(l.denied, h)
	l.last[h] = now
	return true
}

// Deny stops renewing the read lease of the node that hosts replica r, until the given time. The
// lease then expires. After that, the replica can be removed from its chain even if it never
// confirms that it has stopped serving.
func (l *Leases) Deny(r base.ReplicaDescriptor, until clock.Mono) { l.denied[holderOf(r)] = until }

// Over reports whether the node that hosts replica r certainly holds no lease any more.
func (l *Leases) Over(r base.ReplicaDescriptor, now clock.Mono) bool {
	return now.Sub(max(l.begun, l.last[holderOf(r)])) > l.length
}

// Left returns the longest time for which the node that hosts replica r can still hold its lease.
func (l *Leases) Left(r base.ReplicaDescriptor, now clock.Mono) time.Duration {
	return max(0, l.length-now.Sub(max(l.begun, l.last[holderOf(r)])))
}

// Bar stops granting read leases to the nodes that host these replicas, until the returned function
// is called.
//
// Use it while writing a chain configuration that is safe only if those leases have expired (see
// Over). If the placement service cannot find out whether that write succeeded, it must end its
// term.
func (l *Leases) Bar(replicas []base.ReplicaDescriptor) (lift func()) {
	for _, r := range replicas {
		l.barred[holderOf(r)]++
	}
	return func() {
		for _, r := range replicas {
			h := holderOf(r)
			l.barred[h]--
			if l.barred[h] == 0 {
				delete(l.barred, h)
			}
		}
	}
}
