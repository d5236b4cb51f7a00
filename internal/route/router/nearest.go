package router

import (
	"sync"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
)

// latencyTracker tracks the read latency of other nodes, so that reads go to the nearest one.
type latencyTracker struct {
	mu sync.Mutex
	// times holds a moving average of each node's latency. The method pick gradually lowers the
	// averages, so that slow nodes are eventually tried again.
	times map[base.NodeID]time.Duration
}

// pick chooses the remote node with the lowest latency for a read. It considers only nodes whose
// replica can serve the read without the leader. It returns 0 if there is no such node.
func (n *latencyTracker) pick(this base.NodeID, d *base.RangeDescriptor, req *wire.ReadRequest) (nearest base.NodeID) {
	n.mu.Lock()
	defer n.mu.Unlock()
	for i := range d.Replicas {
		r := &d.Replicas[i]
		if r.Node == this {
			continue
		}
		if servesWithoutLeader(r, req) {
			n.times[r.Node] -= n.times[r.Node] / 64 // decay, so that slow nodes are eventually retried
			if nearest == 0 || n.times[r.Node] < n.times[nearest] {
				nearest = r.Node
			}
		}
	}
	return nearest
}

// servesWithoutLeader reports whether a replica's role lets it serve a read without the leader.
func servesWithoutLeader(r *base.ReplicaDescriptor, req *wire.ReadRequest) bool {
	if req.Newest && r.Role.Newest() {
		return true
	}
	mayBeStale := req.Local || req.Age > 0
	return mayBeStale && r.Role.Reads()
}

// recordLatency adds a sample to a node's moving average. An unreachable node counts as having a
// latency of one second.
func (n *latencyTracker) recordLatency(by base.NodeID, took time.Duration, err error) {
	if fault.KindOf(err) == fault.Unavailable {
		took = time.Second
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	n.times[by] += (took - n.times[by]) / 8
}
