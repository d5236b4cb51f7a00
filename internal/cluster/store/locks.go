package store

import (
	"github.com/almanacdb/almanac/internal/cluster/rpc"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// locks answers which locks transactions have in the ranges that this node orders.
func (h handlers) locks(_ base.NodeID, c *wire.Call, done rpc.Done) {
	ask := new(wire.LocksRequest)
	if err := ask.Decode(c.Body); err != nil {
		done(nil, err)
		return
	}
	h.store.opts.After(0, func() {
		found := oldest{limit: int(ask.Limit)}
		for _, span := range ask.Spans {
			for _, rep := range h.store.spans.in(span) {
				v := rep.Visible()
				if !v.Serving || v.Locks == 0 || v.Settled+1 >= ask.Before ||
					ask.Range != 0 && v.Descriptor.Range != ask.Range {
					continue
				}
				if err := found.visit(h.store, v.Descriptor, ask); err != nil {
					done(nil, err)
					return
				}
			}
		}
		found.cut()
		done(found.Append(nil), nil)
	})
}

// oldest collects locks, and keeps only the oldest ones.
type oldest struct {
	wire.Locks
	limit int
}

func (o *oldest) visit(s *Store, d *base.RangeDescriptor, ask *wire.LocksRequest) error {
	add := func(kind wire.LockKind, by *base.Holder) bool {
		if by.At < ask.Before {
			o.Total++
			if o.List = append(o.List, wire.Lock{Range: d.Range, Kind: kind, Holder: by.Clone()}); len(
				o.List) >= 2*o.limit {
				o.cut()
			}
		}
		return true
	}
	if err := mvcc.VisitLocks(s.opts.Engine, d.Span, func(l *mvcc.Lock) bool {
		return add(wire.KeyLock, &l.Holder)
	}); err != nil {
		return err
	}
	return timeline.VisitIntents(s.opts.Engine, d.Span, func(by *base.Holder, _ uint64) bool {
		return add(wire.EventLock, by)
	})
}

func (o *oldest) cut() { o.List = wire.Oldest(o.List, o.limit) }

// parts answers what the ranges that this node orders know of parts of transactions.
func (h handlers) parts(_ base.NodeID, c *wire.Call, done rpc.Done) {
	ask := new(wire.PartsRequest)
	if err := ask.Decode(c.Body); err != nil {
		done(nil, err)
		return
	}
	h.store.opts.After(0, func() {
		told := wire.Parts{List: make([]wire.Part, len(ask.Parts))}
		for i := range ask.Parts {
			p := &ask.Parts[i]
			for _, rep := range h.store.spans.in(base.PointSpan(p.Anchor)) {
				v := rep.Visible()
				if !v.Serving {
					continue
				}
				rec, err := p.Inspect(h.store.opts.Engine)
				if err != nil {
					done(nil, err)
					return
				}
				told.List[i] = wire.Part{Range: v.Descriptor.Range, State: rec.State, Parts: rec.Parts}
			}
		}
		done(told.Append(nil), nil)
	})
}
