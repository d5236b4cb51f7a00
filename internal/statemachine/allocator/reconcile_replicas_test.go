package allocator

import (
	"slices"
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

// A lease covers only replicas that are active in their chain's current record, whether or not the
// heartbeat response also requests changes.
func TestLeaseCoversOnlyReplicasInCurrentRecord(t *testing.T) {
	chain := base.ProtocolChain
	takesPart := Replica{Range: 10, Replica: 3, ConfigEpoch: 8, Active: true, Effective: true}
	for _, x := range []struct {
		what   string
		change func(d *base.RangeDescriptor, held *Replica)
		except bool
	}{
		{"as the record has it", func(*base.RangeDescriptor, *Replica) {}, false},
		{"it has not got the record", func(_ *base.RangeDescriptor, held *Replica) { held.ConfigEpoch = 7 }, true},
		{"the chain has gone on without it", func(d *base.RangeDescriptor, _ *Replica) {
			d.Replicas = d.Replicas[:2]
		}, true},
		{"the node has another one now", func(d *base.RangeDescriptor, _ *Replica) { d.Replicas[2].Replica = 4 }, true},
		{"the range goes on by raft without it", func(d *base.RangeDescriptor, held *Replica) {
			d.Protocol, d.Replicas, held.ConfigEpoch = base.ProtocolRaft, d.Replicas[:2], 6
		}, true},
		{"the range goes on by raft", func(d *base.RangeDescriptor, held *Replica) {
			d.Protocol, held.ConfigEpoch = base.ProtocolRaft, 6
		}, true},
		{"no range is known that has it", func(d *base.RangeDescriptor, _ *Replica) { d.Range = 11 }, true},
		{"it takes no part in any chain", func(d *base.RangeDescriptor, held *Replica) {
			d.Replicas, held.Active = d.Replicas[:2], false
		}, false},
	} {
		v, held := view(t, 3, 1, 2, 3), takesPart
		d := catalogue.NewRange(10, keys.PartitionSpan(7, 0, 1), 0, 7, []base.NodeID{1, 2, 3})
		d.ConfigEpoch, d.Protocol = 8, chain
		x.change(&d, &held)
		for i := range d.Replicas {
			if d.Protocol == chain {
				d.Replicas[i].Role = base.RoleServing
			}
		}
		v.hold(t, d)
		v.Report(1, false, []Replica{{Range: 10, Replica: 1, IsLeader: true, ConfigEpoch: 8}}, nil)
		// so nobody needs to know yet that others have left
		v.Report(2, false, []Replica{{Range: 10, Replica: 2, ConfigEpoch: 6}}, nil)
		v.Report(3, false, []Replica{held}, nil)
		for range 2 { // the second answer finds the books as the first one left them
			if except := slices.Contains(v.Review(3, minute).Except, 10); except != x.except {
				t.Errorf("%s: the lease leaves it out: %v", x.what, except)
			}
		}
	}
}
