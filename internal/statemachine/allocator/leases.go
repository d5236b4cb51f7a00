package allocator

import (
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
)

// Leases tracks the read leases that one leader of the placement service grants to nodes. While a
// node holds a lease, its chain replicas serve reads from their local stores. Writes must therefore
// keep passing through such a replica, or its reads would be stale. A chain may bypass the replica
// only after the replica is fenced or its node's lease has certainly expired.
type Leases struct {
	length time.Duration
	begun  clock.Mono // when this placement leader's term began; its predecessor may have granted leases until then
	last   map[holder]clock.Mono
	// for each node, the number of in-flight catalogue writes that assume its lease has expired
	barred map[holder]int
	denied map[holder]clock.Mono // no lease is granted before this time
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

// NewLeases returns the lease table for a placement leader whose term begins at `now`. The table
// treats each lease as valid for the duration `length`. The node that holds a lease gives it up
// earlier, for safety: it uses a shorter duration, and measures from when it sent the heartbeat
// that obtained the lease.
func NewLeases(length time.Duration, now clock.Mono) *Leases {
	return &Leases{
		length: length,
		begun:  now,
		last:   make(map[holder]clock.Mono),
		barred: make(map[holder]int),
		denied: make(map[holder]clock.Mono),
	}
}

// Grant reports whether the response to a node's heartbeat may carry a lease, and records the lease
// if so. Call it after the heartbeat arrives and before the response is sent.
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

// Over reports whether the lease of a replica's node has certainly expired.
func (l *Leases) Over(r base.ReplicaDescriptor, now clock.Mono) bool {
	return now.Sub(max(l.begun, l.last[holderOf(r)])) > l.length
}

// Left returns an upper bound on the remaining lease time of a replica's node.
func (l *Leases) Left(r base.ReplicaDescriptor, now clock.Mono) time.Duration {
	return max(0, l.length-now.Sub(max(l.begun, l.last[holderOf(r)])))
}

// Bar withholds read leases from the nodes of these replicas until the caller calls the returned
// function. Use it while writing a chain configuration that is safe only if those leases have
// expired (see Over). If the outcome of that write remains unknown, the placement service must end
// its term.
func (l *Leases) Bar(replicas []base.ReplicaDescriptor) (lift func()) {
	for _, r := range replicas {
		l.barred[holderOf(r)]++
	}
	return func() {
		for _, r := range replicas {
			if l.barred[holderOf(r)]--; l.barred[holderOf(r)] == 0 {
				delete(l.barred, holderOf(r))
			}
		}
	}
}
