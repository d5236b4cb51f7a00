package router

import (
	"sync"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
)

// near remembers how soon other nodes answered reads, so that reads go to the nearest one.
type near struct {
	mu    sync.Mutex
	times map[base.NodeID]time.Duration // an average, which falls slowly while a node is not asked
}

// pick returns the nearest other node than this one whose replica serves a read without the
// orderer; 0: none does.
func (n *near) pick(this base.NodeID, d *base.RangeDescriptor, ask *wire.ReadRequest) (nearest base.NodeID) {
	n.mu.Lock()
	defer n.mu.Unlock()
	for i := range d.Replicas {
		r := &d.Replicas[i]
		if r.Node == this {
			continue
		}
		if ask.Newest && r.Role.Newest() || (ask.Local || ask.Age > 0) && r.Role.Reads() {
			n.times[r.Node] -= n.times[r.Node] / 64 // so it gets another chance
			if nearest == 0 || n.times[r.Node] < n.times[nearest] {
				nearest = r.Node
			}
		}
	}
	return nearest
}

// answered notes how long a node took. A silent one seems far away.
func (n *near) answered(by base.NodeID, took time.Duration, err error) {
	if fault.KindOf(err) == fault.Unavailable {
		took = time.Second
	}
	n.mu.Lock()
	defer n.mu.Unlock()
	n.times[by] += (took - n.times[by]) / 8
}
