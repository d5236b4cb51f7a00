package allocator

import (
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/plant"
)

// Leases are those that placement grants to nodes in a term. While a node holds its lease, its
// replicas of chains answer reads from their own stores. So no record may take a replica out of the
// write path until it is fenced, or its node's lease is surely over.
type Leases struct {
	length time.Duration
	begun  clock.Mono // of the term: an earlier placement may have granted leases until then
	last   map[holder]clock.Mono
	barred map[holder]int        // by how many writes under way
	denied map[holder]clock.Mono // until when it gets none
}

// LeaseLength is longer than an election, and than several reports take.
const LeaseLength = 3 * time.Second

// holder is a process's data directory: a node that has lost its stores is another holder.
type holder struct {
	node     base.NodeID
	instance base.InstanceID
}

func holderOf(r base.ReplicaDescriptor) holder { return holder{r.Node, r.Instance} }

// NewLeases returns the leases of a term that begins now. Nodes count a lease as shorter than
// length, and from when they sent the report that it answers.
func NewLeases(length time.Duration, now clock.Mono) *Leases {
	return &Leases{
		length: length,
		begun:  now,
		last:   make(map[holder]clock.Mono),
		barred: make(map[holder]int),
		denied: make(map[holder]clock.Mono),
	}
}

// Grant says whether the answer to a node's report may bring a lease. Call it after the report came
// and before the answer leaves.
func (l *Leases) Grant(node base.NodeID, instance base.InstanceID, now clock.Mono) bool {
	h := holder{node, instance}
	if l.barred[h] > 0 && !plant.On(plant.GrantWhileRemoving) {
		return false
	}
	if now < l.denied[h] {
		return false
	}
	delete(l.denied, h)
	l.last[h] = now
	return true
}

// Deny grants no lease to the node of a replica until then, so that it runs out. A chain that goes
// on without the replica need not wait for its answer.
func (l *Leases) Deny(r base.ReplicaDescriptor, until clock.Mono) { l.denied[holderOf(r)] = until }

// Over says whether the node of a replica surely holds no lease.
func (l *Leases) Over(r base.ReplicaDescriptor, now clock.Mono) bool {
	return now.Sub(max(l.begun, l.last[holderOf(r)])) > l.length
}

// Left returns how long the node of a replica may still hold a lease, at most.
func (l *Leases) Left(r base.ReplicaDescriptor, now clock.Mono) time.Duration {
	return max(0, l.length-now.Sub(max(l.begun, l.last[holderOf(r)])))
}

// Bar grants no leases to the nodes of these replicas until the returned function is called. A
// record that relies on Over is written meanwhile. If its outcome stays unknown, the term must end.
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
