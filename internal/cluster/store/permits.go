package store

import (
	"github.com/almanacdb/almanac/internal/cluster/replica"
	"github.com/almanacdb/almanac/internal/cluster/rpc"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/network/wire"
)

// RoutePermits sets the function that sends the replicas' messages about limited groups to the
// leaders of other ranges. The function must not block. Until it is set, those messages are lost.
func (s *Store) RoutePermits(send func(*wire.Permits)) { s.sendPermits.Store(&send) }

func (e env) SendPermits(m *wire.Permits) {
	if send := e.store.sendPermits.Load(); send != nil {
		(*send)(m)
	}
}

func (h handlers) permits(_ base.NodeID, c *wire.Call, done rpc.Done) {
	item := &replica.Permits{Until: h.peers.Deadline(c)}
	item.Done = func(err error) {
		if err != nil {
			err = h.store.redirect(err, c.Range, item.Message.Span())
		}
		done(nil, err)
	}
	if err := wire.Decode(c.Body, &item.Message); err != nil {
		done(nil, err)
		return
	}
	h.store.Submit(c.Range, item)
}
