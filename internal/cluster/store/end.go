package store

import (
	"github.com/almanacdb/almanac/internal/cluster/replica"
	"github.com/almanacdb/almanac/internal/cluster/rpc"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
	"github.com/almanacdb/almanac/internal/statemachine/twophase"
)

// endRanges ends the logs of the ranges in a span that this node orders, and says which have ended
// already. Or it closes them, and says which are closed and needed by no transaction. The replicas
// here tell which ranges there are: placement may not have heard of the last split.
func (h handlers) endRanges(_ base.NodeID, c *wire.Call, done rpc.Done) {
	var m wire.EndRanges
	if err := m.Decode(c.Body); err != nil {
		done(nil, err)
		return
	}
	var ended wire.RangesEnded
	for _, rep := range h.store.spans.in(m.Span) {
		v := rep.Visible()
		d := v.Descriptor
		switch {
		case v.Next == base.NoProtocol, m.Close && v.Closed:
			ended.Spans = append(ended.Spans, d.Span)
		case m.Close:
			if v.Serving && !v.Closing {
				h.close(d, h.peers.Deadline(c))
			}
		case v.Serving:
			h.store.Submit(d.Range, &replica.Seal{
				Seal:  replication.Seal{To: base.NoProtocol, SpanEpoch: d.SpanEpoch, ConfigEpoch: d.ConfigEpoch},
				Until: h.peers.Deadline(c), Done: func(error) {}, // the next question shows it
			})
		}
	}
	done(ended.Append(nil), nil)
}

// close has a range take no new writes any more. The next question shows whether it does.
func (h handlers) close(d *base.RangeDescriptor, until clock.Mono) {
	env, err := command.Encode(command.Header{Kind: command.KindClose, SpanEpoch: d.SpanEpoch}, &twophase.Close{})
	if err == nil {
		h.store.Propose(h.store.Node(), d.Range, env, until, func(command.Result, error) {})
	}
}
