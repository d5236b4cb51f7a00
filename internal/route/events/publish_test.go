package events

import (
	"context"
	"fmt"
	"slices"
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/route/router"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

func TestPartitionOf(t *testing.T) {
	const fnvEmpty, fnvA, fnvFoobar = 0xcbf29ce484222325, 0xaf63dc4c8601ec8c, 0x85944171f73967e8
	for _, x := range []struct {
		event timeline.NewEvent
		sum   uint64
	}{
		{timeline.NewEvent{OrderingKey: []byte("a")}, fnvA},
		{timeline.NewEvent{MessageID: "foobar"}, fnvFoobar},
		{timeline.NewEvent{OrderingKey: []byte("foobar"), MessageID: "a"}, fnvFoobar}, // the key wins
	} {
		for _, n := range []uint32{1, 2, 3, 7, 4096} {
			if got, want := PartitionOf(&x.event, n, 99), base.Partition(x.sum%uint64(n)); got != want {
				t.Errorf("%+v of %d: %d, not %d", x.event, n, got, want)
			}
		}
	}
	if got := PartitionOf(&timeline.NewEvent{OrderingKey: []byte{}}, 8, 5); got != 5 {
		t.Errorf("without key and id: %d (FNV of nothing would be %d)", got, uint64(fnvEmpty)%8)
	}
}

// The commands for one range preserve the order of each partition's events, and record each event's
// index in the request.
func TestPublishChain(t *testing.T) {
	c := &publishChain{}
	big := make([]byte, commandBytes/2)
	ids := []base.PartitionID{{Topic: 1, Partition: 0}, {Topic: 1, Partition: 1}}
	for i := range 9 {
		e := timeline.NewEvent{MessageID: fmt.Sprint(i), Payload: big}
		if i%3 == 0 { // headers count as payload does
			e = timeline.NewEvent{MessageID: fmt.Sprint(i), Headers: []timeline.Header{{Name: "h", Value: big}}}
		}
		c.add(ids[i%2], keys.Partition(ids[i%2]), i, &e, e.Weight())
	}
	if len(c.parts) != 5 {
		t.Fatalf("%d commands", len(c.parts))
	}
	var seen [2][]int
	for _, p := range c.parts {
		joined := compose([]*publishPart{p})
		for b, batch := range joined.body.Batches {
			for n, e := range batch.Events {
				i := p.events[joined.from[b][n].event].index
				if e.MessageID != fmt.Sprint(i) || batch.Partition != ids[i%2] {
					t.Errorf("event %s of partition %v stands for %d", e.MessageID, batch.Partition, i)
				}
				seen[i%2] = append(seen[i%2], i)
			}
		}
	}
	if !slices.Equal(seen[0], []int{0, 2, 4, 6, 8}) || !slices.Equal(seen[1], []int{1, 3, 5, 7}) {
		t.Errorf("order %v", seen)
	}
}

// The events of an atomic request have one partition and are one part, however large.
func TestAtomicIsOnePart(t *testing.T) {
	p := &publication{topic: catalogue.Topic{ID: 1, Partitions: 8}, results: make([]Published, 3)}
	p.batch = Batch{Atomic: true, Events: []timeline.NewEvent{{MessageID: "a"}, {MessageID: "b"}, {MessageID: "c"}}}
	_, err := p.plan(nil, func([]byte) (*router.Route, error) { return &router.Route{}, nil })
	if fault.KindOf(err) != fault.Invalid {
		t.Errorf("events of several partitions: %v", err)
	}
	for i := range p.batch.Events {
		p.batch.Events[i] = timeline.NewEvent{OrderingKey: []byte("k"), Payload: make([]byte, commandBytes)}
	}
	chains, err := p.plan(nil, func([]byte) (*router.Route, error) { return &router.Route{}, nil })
	if err != nil || len(chains) != 1 || len(chains[0].parts) != 1 {
		t.Fatalf("%d chains, %v", len(chains), err)
	}
	if parts := compose(chains[0].parts).body.Batches[0].Parts; len(parts) != 1 || !parts[0].Atomic ||
		parts[0].Events != 3 {
		t.Errorf("parts are %+v", parts)
	}
}

func TestPublishOfNothing(t *testing.T) {
	g, _, hand := newGateway(t)
	g.topics.put(catalogue.Topic{ID: 1, Name: "t", Partitions: 4}, hand.Mono())
	if got, err := g.Publish(context.Background(), Batch{Topic: "t"}); len(got) != 0 || err != nil {
		t.Errorf("%v, %v", got, err)
	}
}

// On any node, every attempt of a request sends its events without an ordering key or message ID to
// the same partition: the one that the request specifies, or one derived from its request ID.
func TestKeylessEventsKeepPartitionAcrossAttempts(t *testing.T) {
	seen := make(map[base.Partition]bool)
	partition := func(number uint64, named *uint32) base.Partition {
		id := base.RequestID{Client: 1, Number: number}
		p := publication{batch: Batch{Request: id, Partition: named}, id: id} // without a gateway: nothing else counts
		p.move(&catalogue.Topic{ID: 1, Partitions: 8})
		return p.keyless
	}
	for i := range 1000 {
		seen[partition(base.RequestNumberAt(1e12+int64(i)), nil)] = true
	}
	if len(seen) != 8 {
		t.Errorf("requests go to %d partitions", len(seen))
	}
	for named, want := range map[uint32]base.Partition{0: 0, 7: 7, 8: 0, 1<<32 - 1: 7} {
		if got := partition(1, &named); got != want {
			t.Errorf("a request that names %d goes to %d", named, got)
		}
	}
}
