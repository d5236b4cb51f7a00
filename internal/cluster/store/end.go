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

// endRanges prepares the ranges in a span for deletion. It starts the work on the ranges that this
// node leads and does not wait, so the caller must poll. The request's Close field selects the
// step:
//   - If Close is true, endRanges closes the ranges to new writes. It returns the closed ranges
//     that no transaction needs any more.
//   - If Close is false, endRanges seals each range's log by appending a final entry. It returns
//     the ranges that are already sealed.
//
// The ranges are looked up among the local replicas, because the placement service may not know
// about the latest split.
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
				Until: h.peers.Deadline(c), Done: func(error) {}, // the caller's next poll shows the result
			})
		}
	}
	done(ended.Append(nil), nil)
}

// close proposes that a range stop accepting new writes. It ignores the result, which the next
// endRanges call reveals.
func (h handlers) close(d *base.RangeDescriptor, until clock.Mono) {
	env, err := command.Encode(command.Header{Kind: command.KindClose, SpanEpoch: d.SpanEpoch}, &twophase.Close{})
	if err == nil {
		h.store.Propose(h.store.Node(), d.Range, env, until, func(command.Result, error) {})
	}
}
