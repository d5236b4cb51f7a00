package events

import (
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

func TestComposeAllocationsDoNotDependOnEvents(t *testing.T) {
	allocations := func(events int) float64 {
		var c publishChain
		for i := range events {
			c.add(base.PartitionID{Topic: 1}, []byte("key"), i, &timeline.NewEvent{}, 1)
		}
		return testing.AllocsPerRun(100, func() { compose(c.parts) })
	}
	if few, many := allocations(1), allocations(1000); many > few {
		t.Errorf("compose allocates %v times for one event, and %v times for 1,000", few, many)
	}
}
