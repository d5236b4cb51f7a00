package replica

import (
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
)

// origins counts through which nodes the writes of a range come to its orderer.
type origins struct {
	shares base.Shares // in the last whole minute
	counts [base.MaxChain]int
	total  int
	epoch  uint64 // of the replicas that are counted
	since  clock.Mono
}

// minWritesPerMinute is how many commands a minute say nothing about where a range belongs.
const minWritesPerMinute = 60

// count takes note of a command that came through a node.
func (o *origins) count(d *base.RangeDescriptor, from base.NodeID) {
	if o.epoch != d.ConfigEpoch {
		*o = origins{epoch: d.ConfigEpoch, since: o.since}
	}
	if from == 0 {
		return
	}
	o.total++
	for i, r := range d.Replicas {
		if r.Node == from && i < len(o.counts) {
			o.counts[i]++
		}
	}
}

// tick ends a minute.
func (o *origins) tick(now clock.Mono) {
	if now.Sub(o.since) < time.Minute {
		return
	}
	next := origins{epoch: o.epoch, since: now}
	if o.total >= minWritesPerMinute {
		for i, n := range o.counts {
			next.shares[i] = uint8(100 * n / o.total)
		}
	}
	*o = next
}
