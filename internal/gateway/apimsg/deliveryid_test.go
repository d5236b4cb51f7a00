package apimsg

import (
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// Clients can send a delivery ID back to any node.
func FuzzDeliveryID(f *testing.F) {
	id := DeliveryID{
		Partition: base.PartitionID{Topic: 5, Partition: 300}, Group: 9, Generation: 3, Attempt: 2,
		Position: base.Position{DueMS: 1_797_873_670_417, Seq: 7},
	}
	if got := id.String(); got != "BawCCQMCouT4mdNoB-kUdL8" {
		f.Errorf("the id of the delivery is %s", got)
	}
	f.Add(id.String())
	id.Member = wire.Member{ID: 1 << 63, Kind: timeline.RoamingMember}
	f.Add(id.String())
	f.Add("")
	f.Fuzz(func(t *testing.T, text string) {
		if d, err := ParseDeliveryID(text); err == nil && d.String() != text {
			t.Errorf("%q is %+v, whose id is %q", text, d, d)
		}
	})
}
