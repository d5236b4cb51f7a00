package backups

import (
	"slices"
	"testing"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

func TestRestoreChecksTheMemoryForAllItsTargets(t *testing.T) {
	// This queue comes from a cluster of three nodes.
	queue := Target{Owner: Owner{Topic: &catalogue.Topic{Partitions: 8}}, Parts: []Part{{}, {From: 2}, {From: 5}}}
	for name, x := range map[string]struct {
		mib    []uint64 // the nodes' budgets
		queues int
		want   fault.Kind
	}{
		"the same cluster":      {[]uint64{2048, 2048, 2048}, 6600, 0},
		"too many":              {[]uint64{2048, 2048, 2048}, 6700, fault.TooLarge},
		"one small node of 3":   {[]uint64{8192, 8192, 256}, 1000, fault.TooLarge},
		"one small node of 4":   {[]uint64{8192, 8192, 8192, 256}, 1000, 0},
		"two nodes hold as one": {[]uint64{256, 256}, 1000, fault.TooLarge},
		"unknown budgets":       {[]uint64{0}, 1000, 0},
	} {
		reports := make([]wire.NodeReport, len(x.mib))
		for i, mib := range x.mib {
			reports[i].Alive = true
			reports[i].Heartbeat.Capacity.MemoryLimit = mib << 20
		}
		if err := checkMemory(reports, slices.Repeat([]Target{queue}, x.queues)); fault.KindOf(err) != x.want {
			t.Errorf("%s: %v", name, err)
		}
	}
}
