package replica

import (
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
)

// origins counts through which node each write to a range enters the cluster. It computes a share
// for each node that has a replica. The placement service uses these shares to choose the head of a
// chain.
type origins struct {
	shares base.Shares // each node's percentage of the writes in the last full minute
	counts [base.MaxChain]int
	total  int
	epoch  uint64 // counts is indexed like the replica list that has this ConfigEpoch
	since  clock.Mono
}

// minWritesPerMinute is the lowest write rate at which the nodes' shares of the writes are
// reported. At lower rates, the shares are too unreliable for choosing a chain's head, so they are
// reported as zero.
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

// tick does nothing until a minute has passed. It then computes each node's share of the writes and
// resets the counters.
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
