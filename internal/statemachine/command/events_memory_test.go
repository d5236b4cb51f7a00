package command

import (
	"runtime"
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

func TestEncodeCopiesPayloadsOnce(t *testing.T) {
	const size = 4 << 20
	pub := &timeline.Publish{Batches: []timeline.Batch{
		{Partition: base.PartitionID{Topic: 1}, Events: []timeline.NewEvent{{Payload: make([]byte, size)}}},
	}}
	var before, after runtime.MemStats
	runtime.ReadMemStats(&before)
	_, err := Encode(Header{Kind: KindPublish}, pub)
	runtime.ReadMemStats(&after)
	if n := after.TotalAlloc - before.TotalAlloc; err != nil || n > size*3/2 {
		t.Errorf("encoding %d bytes allocated %d: %v", size, n, err)
	}
}
