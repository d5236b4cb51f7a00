package replica

import (
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
)

// Shares cover a full minute with enough writes, and refer to the current list of replicas.
func TestOriginsComputeWriteSharesPerMinute(t *testing.T) {
	d := &base.RangeDescriptor{ConfigEpoch: 7, Replicas: []base.ReplicaDescriptor{{Node: 4}, {Node: 5}, {Node: 6}}}
	var o origins
	now := clock.Mono(time.Hour)
	minute := func(through ...base.NodeID) base.Shares {
		for range 30 {
			for _, n := range through {
				o.count(d, n)
			}
		}
		now = now.Add(time.Minute)
		o.tick(now)
		return o.shares
	}
	o.tick(now)
	if s := minute(5, 5, 6, 9); s != (base.Shares{0, 50, 25}) {
		t.Errorf("two of four writes came through node 5: %v", s)
	}
	if o.tick(now.Add(time.Minute - 1)); o.shares[1] != 50 {
		t.Error("the shares are gone before the next minute is over")
	}
	if s := minute(5); s != (base.Shares{}) {
		t.Errorf("30 writes a minute count: %v", s)
	}
	minute(4, 4)
	d.ConfigEpoch++
	if o.count(d, 4); o.shares != (base.Shares{}) {
		t.Errorf("shares of another order of the replicas: %v", o.shares)
	}
}
