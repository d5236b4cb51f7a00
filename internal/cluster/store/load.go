package store

import (
	"github.com/almanacdb/almanac/internal/cluster/load"
	"github.com/almanacdb/almanac/internal/cluster/replica"
	"github.com/almanacdb/almanac/internal/cluster/rpc"
	"github.com/almanacdb/almanac/internal/cluster/scheduler"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
)

// countRead adds a read to the load of a range that this node leads.
func (s *Store) countRead(v *replica.Visible, m *wire.ReadRequest) {
	if v.Load.Count() { // a read does not change the replica, so the next heartbeat would skip it
		s.spans.changes.add(v.Descriptor.Range, false)
	}
	if search := v.Load.Search(); search != nil {
		search.Observe(m.Spans(), false)
	}
}

// loadSplitKey observes the operations on a range, and responds with the key that divides them.
func (h handlers) loadSplitKey(_ base.NodeID, c *wire.Call, done rpc.Done) {
	v := h.store.Replica(c.Range)
	if v == nil {
		done(nil, scheduler.NotHosted(c.Range))
		return
	}
	search := v.Load.BeginSearch()
	if search == nil {
		done(nil, fault.New(fault.Busy, "range %d is already searching for a split key", c.Range))
		return
	}
	end := func(key []byte, err error) {
		v.Load.EndSearch()
		done(key, err)
	}
	h.store.opts.After(load.PhaseDuration, func() {
		if err := search.Choose(); err != nil {
			end(nil, err)
			return
		}
		h.store.opts.After(load.PhaseDuration, func() { end(search.Result()) })
	})
}
