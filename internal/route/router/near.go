package router

import (
	"sync"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
)

// latencyTracker remembers how soon other nodes answered reads, so that reads go to the nearest one.
type latencyTracker struct {
	mu    sync.Mutex
	times map[base.NodeID]time.Duration // an average, which falls slowly while a node is not asked
}

// pick returns the nearest other node than this one whose replica serves a read without the
// orderer; 0: none does.
func (n *latencyTracker) pick(this base.NodeID, d *base.RangeDescriptor, req *wire.ReadRequest) (nearest base.NodeID) {
	n.mu.Lock()
	defer n.mu.Unlock()
	for i := range d.Replicas {
		r := &d.Replicas[i]
		if r.Node == this {
			continue
		}
		if req.Newest && r.Role.Newest() || (req.Local || req.Age > 0) && r.Role.Reads() {
			n.times[r.Node] -= n.times[r.Node] / 64 // so it gets another chance
			if nearest == 0 || n.times[r.Node] < n.times[nearest] {
				nearest = r.Node
			}
		}
	}
	return nearest
}

// recordLatency notes how long a node took. A silent one seems far away.
func (n *latencyTracker) recordLatency(by base.NodeID, took time.Duration, err error) {
	if fault.KindOf(err) == fault.Unavailable {
		took = time.Second
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	n.times[by] += (took - n.times[by]) / 8
}
