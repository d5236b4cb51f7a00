package store

import (
	"github.com/almanacdb/almanac/internal/cluster/replica"
	"github.com/almanacdb/almanac/internal/cluster/rpc"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/command"
)

// jobs serves wire.MethodJobs.
func (h handlers) jobs(_ base.NodeID, c *wire.Call, done rpc.Done) {
	item := &replica.Jobs{Until: h.peers.Deadline(c)}
	item.Done = func(page wire.Jobs, err error) {
		if err != nil {
			done(nil, h.store.redirect(h.store.failIfCorrupt(err), c.Range, item.Request.Span()))
			return
		}
		done(wire.Encode(command.JobsLevel, &page), nil)
	}
	if err := wire.Decode(c.Body, &item.Request); err != nil {
		done(nil, err)
		return
	}
	h.store.Submit(c.Range, item)
}

// awaitJobs serves wire.MethodAwaitJobs.
func (h handlers) awaitJobs(_ base.NodeID, c *wire.Call, done rpc.Done) {
	item := &replica.AwaitJobs{Until: h.peers.Deadline(c)}
	if err := item.Request.Decode(c.Body); err != nil {
		done(nil, err)
		return
	}
	id, span := c.Range, item.Request.Span()
	item.Done = func(err error) { done(nil, h.store.redirect(h.store.failIfCorrupt(err), id, span)) }
	h.store.Submit(id, item)
}
