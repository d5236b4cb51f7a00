package replica

import (
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
)

// origins measures what share of a range's writes enters the cluster through each replica's node.
// The placement service uses the shares to choose the head of a chain.
type origins struct {
	shares base.Shares // each node's percentage of the writes in the last full minute
	counts [base.MaxChain]int
	total  int
	epoch  uint64 // version (ConfigEpoch) of the replica list whose indexes the field counts uses
	since  clock.Mono
}

// minWritesPerMinute is the lowest write rate at which each node's share of the writes is
// meaningful for choosing a chain's head. Below this rate, all shares are reported as zero.
const minWritesPerMinute = 60

// count records a command that a client sent through the given node. It ignores internal commands,
// whose node ID is 0.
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

// tick computes the shares and restarts the counters once per minute.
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
