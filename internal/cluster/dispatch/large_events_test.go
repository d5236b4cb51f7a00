package dispatch

import (
	"fmt"
	"testing"

	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// newLargeFixture has ten events in each partition, each of which fills a batch.
func newLargeFixture(t *testing.T, p timeline.Policy) *fixture {
	f := newFixture(t, Options{BatchBytes: 1000}, p)
	for _, part := range modelParts {
		batch := timeline.Batch{Partition: part}
		for i := range 10 {
			batch.Events = append(batch.Events, timeline.NewEvent{OrderingKey: fmt.Append(nil, i), Payload: make([]byte, 1000)})
		}
		publish(t, f.e, 1000, batch)
	}
	return f
}

func TestGatewayCanRevokeCreditsAfterOneLargeBatch(t *testing.T) {
	f := newLargeFixture(t, timeline.Policy{})
	f.open(1, 100, modelParts...)
	read := 0
	more, err := f.d.Pump(f.now, f.e, 1000, f.nowMS, func() bool { return true }, func(b Batch) {
		read += len(b.Deliveries)
	})
	if read != 1 || !more {
		t.Fatalf("one round has read %d events, and has more: %v, %v", read, more, err)
	}
	f.tell(1, SessionUpdate{Granted: 1, Returned: []wire.Numbers{{From: 0, To: 1}}})
	if got := positions(f.send()[1]); len(got) != 0 {
		t.Errorf("%d events were read after the revocation", len(got))
	}
	f.tell(1, SessionUpdate{Granted: 3})
	if got := positions(f.send()[1]); len(got) != 2 {
		t.Errorf("two new credits brought %d events", len(got))
	}
}

func TestOnlyOneLargeBatchWaitsForTheLog(t *testing.T) {
	f := newLargeFixture(t, timeline.Policy{Mode: timeline.Ordered})
	f.openAs(1, wire.Member{ID: 5}, 100)
	f.openGroup()
	for commits := range uint32(3) {
		f.send()
		if read := f.inFlight(); read != commits+1 {
			t.Fatalf("after %d commits, %d events have been read", commits, read)
		}
		f.commitAssignments(f.nowMS)
	}
}
