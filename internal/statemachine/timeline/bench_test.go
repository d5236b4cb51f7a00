package timeline

import (
	"fmt"
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/disk/engine"
	"github.com/almanacdb/almanac/internal/test/memengine"
)

// The engine is fresh every 100 batches, so that its size stays out of the numbers.
func BenchmarkPublish100(b *testing.B) {
	for _, withID := range []bool{false, true} {
		b.Run(fmt.Sprintf("id=%v", withID), func(b *testing.B) {
			events := make([]NewEvent, 100)
			for i := range events {
				events[i] = NewEvent{
					Payload: make([]byte, 256), OrderingKey: []byte("customer-1234"), DelayMS: int64(i),
				}
			}
			p := &Publish{Batches: []Batch{{Partition: testPartition, Events: events}}}
			var e engine.Engine
			b.ReportAllocs()
			for n := 0; b.Loop(); n++ {
				if n%100 == 0 {
					e = memengine.New(memengine.Options{})
				}
				for i := range events {
					if withID {
						events[i].MessageID = fmt.Sprintf("message-%08d", 100*n+i)
					}
				}
				v, clock := e.NewBatch(true), at(int64(1000*(n+1)))
				if _, err := ApplyPublish(testEnv(v, clock, &base.TopicPolicy{}), clock, p); err != nil {
					b.Fatal(err)
				}
				if err := v.Commit(false); err != nil {
					b.Fatal(err)
				}
			}
		})
	}
}

func BenchmarkAck100InOrder(b *testing.B) {
	e := memengine.New(memengine.Options{})
	setup := e.NewBatch(true)
	createGroup1(b, setup, 100, StartEarliest)
	var chunks [100][]base.Position
	for i := range chunks {
		chunks[i] = positionsOf(publish(b, setup, 100, make([]NewEvent, 100)...))
	}
	if err := setup.Commit(false); err != nil {
		b.Fatal(err)
	}
	v := e.NewBatch(true)
	b.ReportAllocs()
	for n := 0; b.Loop(); n++ {
		if n%len(chunks) == 0 {
			v.Close()
			v = e.NewBatch(true)
		}
		if got, err := ApplySettle(testEnv(v, at(100), nil),
			acks(chunks[n%len(chunks)]...)); err != nil || got[99] != Done {
			b.Fatal(got, err)
		}
	}
}

func BenchmarkScanDue100(b *testing.B) {
	v := memengine.New(memengine.Options{}).NewBatch(true)
	events := make([]NewEvent, 1000)
	for i := range events {
		events[i] = NewEvent{Payload: make([]byte, 256), OrderingKey: []byte("customer-1234")}
	}
	publish(b, v, 100, events...)
	b.ReportAllocs()
	for b.Loop() {
		if _, err := ScanDue(v, testPartition, pos(100, 499), 100, 100, 0, func(Event) bool {
			return true
		}); err != nil {
			b.Fatal(err)
		}
	}
}
