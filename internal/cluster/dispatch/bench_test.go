package dispatch

import (
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
	"github.com/almanacdb/almanac/internal/test/memengine"
)

// BenchmarkExtend extends one ack deadline of a session with 8,000 partitions.
func BenchmarkExtend(b *testing.B) {
	e, d := memengine.New(memengine.Options{}), New(Options{})
	parts := make([]base.PartitionID, 8000)
	for i := range parts {
		parts[i] = base.PartitionID{Topic: 1, Partition: base.Partition(i)}
	}
	createGroup(b, e, 1, timeline.Policy{}, parts...)
	now := clock.Mono(time.Second)
	must(b, d.Open(now, e, SessionID{1, 1}, parts, 1))
	extended := []wire.Extension{{Partition: 7777, Position: base.Position{DueMS: 7}, ByMS: 1}}
	b.ReportAllocs()
	for b.Loop() {
		d.Refresh(now, SessionID{1, 1}, SessionUpdate{Extended: extended})
	}
}

// BenchmarkPump measures a Pump that delivers nothing, when only one of 8,000 partitions is busy.
func BenchmarkPump(b *testing.B) {
	e, d := memengine.New(memengine.Options{}), New(Options{})
	parts := make([]base.PartitionID, 8000)
	for i := range parts {
		parts[i] = base.PartitionID{Topic: 1, Partition: base.Partition(i)}
	}
	createGroup(b, e, 1, timeline.Policy{}, parts...)
	now := clock.Mono(time.Second)
	must(b, d.Open(now, e, SessionID{1, 1}, parts, 1))
	d.Refresh(now, SessionID{1, 1}, SessionUpdate{Granted: 10})
	pump := func() {
		if _, err := d.Pump(now, e, 1000, 1000, func() bool { return true }, func(Batch) {}); err != nil {
			b.Fatal(err)
		}
	}
	pump() // looks at all of them
	b.ReportAllocs()
	for b.Loop() {
		d.Raised(parts[77])
		pump()
	}
}
