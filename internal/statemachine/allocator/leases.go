package allocator

import (
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
)

// Leases tracks the read leases that the placement service grants to nodes during one term. While a
// node holds a lease, its chain replicas serve reads from their local stores. A replica must
// therefore stay in the write path until it is fenced or its node's lease has certainly expired.
type Leases struct {
	length time.Duration
	begun  clock.Mono // start of the term; the previous leader may have granted leases up to this time
	last   map[holder]clock.Mono
	barred map[holder]int        // number of in-flight catalogue writes that forbid a new lease
	denied map[holder]clock.Mono // no lease is granted before this time
}

// LeaseLength is the duration of a node lease. It is longer than an election and than several
// heartbeat intervals.
const LeaseLength = 3 * time.Second

// holder identifies a lease holder by node ID and instance ID. A node that has lost its stores gets
// a new instance ID, so it counts as a different holder.
type holder struct {
	node     base.NodeID
	instance base.InstanceID
}

func holderOf(r base.ReplicaDescriptor) holder { return holder{r.Node, r.Instance} }

// NewLeases returns the lease table for a term that begins at the time now. The argument length is
// the lease duration that the table assumes. To be safe, a node assumes a shorter duration, and
// measures it from when it sent the heartbeat that obtained the lease.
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

// Deny stops renewing the lease of a replica's node until the given time, so that the lease
// expires. The chain can then evict the replica even if it never responds to a fence request.
func (l *Leases) Deny(r base.ReplicaDescriptor, until clock.Mono) { l.denied[holderOf(r)] = until }

// Over reports whether the lease of a replica's node has certainly expired.
func (l *Leases) Over(r base.ReplicaDescriptor, now clock.Mono) bool {
	return now.Sub(max(l.begun, l.last[holderOf(r)])) > l.length
}

// Left returns an upper bound on the remaining lease time of a replica's node.
func (l *Leases) Left(r base.ReplicaDescriptor, now clock.Mono) time.Duration {
	return max(0, l.length-now.Sub(max(l.begun, l.last[holderOf(r)])))
}

// Bar withholds leases from the nodes of these replicas until the returned function is called. Use
// it while writing a chain record that assumes that those leases have expired (see Over). If the
// outcome of that write remains unknown, the placement service must end its term.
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
