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
