package apimsg

import (
	"testing"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/route/events"
)

func TestBusyPollerIsAMemberOfEveryPartition(t *testing.T) {
	for other, want := range map[wire.DeliveryStatus]almanacv1.GroupState{
		{}:                        almanacv1.GroupState_GROUP_STATE_NO_MEMBERS,
		{InFlight: 1}:             almanacv1.GroupState_GROUP_STATE_RUNNING,
		{InFlight: 1, Members: 1}: almanacv1.GroupState_GROUP_STATE_NO_MEMBERS, // It has joined one partition.
	} {
		if got := GroupStates([]events.Progress{{}, {Dispatch: other}})[0]; got != want {
			t.Errorf("beside a partition with %+v, the state is %v", other, got)
		}
	}
}
