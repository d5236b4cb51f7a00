package events

import (
	"encoding/binary"
	"hash/fnv"
	"math/rand/v2"
	"sync"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// PartitionOf returns the partition of an event: FNV-1a 64 of the ordering key, else of
// the message id, modulo the number of partitions. An event with neither goes to otherwise (E4).
func PartitionOf(e *timeline.NewEvent, partitions uint32, keyless base.Partition) base.Partition {
	switch {
	case len(e.OrderingKey) > 0:
		return hashed(e.OrderingKey, partitions)
	case e.MessageID != "":
		return hashed([]byte(e.MessageID), partitions)
	}
	return keyless
}

func hashed(b []byte, partitions uint32) base.Partition {
	h := fnv.New64a()
	_, _ = h.Write(b)
	return base.Partition(h.Sum64() % uint64(partitions))
}

// choices remembers where the events without key and id of each topic go for now.
type choices struct {
	mu     sync.Mutex
	topics map[base.TopicID]*choice
}

type choice struct {
	partition base.Partition
	until     clock.Mono
	bytes     int // that the partition may still get
}

// A choice expires after this time or this many bytes.
const (
	choiceTTL   = 50 * time.Millisecond
	choiceBytes = 64 << 10
)

// keylessPartition returns the partition for the events without key and id of a request (E4): the one that
// its client chose, or that follows from its name, because each try needs the same one.
func (g *Gateway) keylessPartition(
	t *catalogue.Topic, events []timeline.NewEvent, chosen *uint32, by base.RequestID,
) base.Partition {
	switch {
	case chosen != nil:
		return base.Partition(*chosen % t.Partitions)
	case by != (base.RequestID{}):
		return hashed(binary.LittleEndian.AppendUint64(nil, by.Number), t.Partitions)
	}
	return g.chosen(t, events, g.store.Clock().Mono())
}

// chosen returns a partition that this node chooses. Requests that come together get the same one,
// so that one command takes them. If this node orders a range of the topic, it is a partition of
// that range, so that the command need not travel.
func (g *Gateway) chosen(t *catalogue.Topic, events []timeline.NewEvent, now clock.Mono) base.Partition {
	g.choices.mu.Lock()
	defer g.choices.mu.Unlock()
	c := g.choices.topics[t.ID]
	if c == nil {
		if len(g.choices.topics) > 10_000 { // topics that were deleted are among them
			clear(g.choices.topics)
		}
		c = &choice{}
		g.choices.topics[t.ID] = c
	}
	if now >= c.until || c.bytes <= 0 {
		*c = choice{g.choose(t), now.Add(choiceTTL), choiceBytes}
	}
	for i := range events {
		c.bytes -= events[i].Weight()
	}
	return c.partition
}

// chooseAmong is the number of partitions that choose looks at. It finds a local one if one in a
// few is.
const chooseAmong = 16

// choose returns a random partition, of a range that this node orders if it finds one.
func (g *Gateway) choose(t *catalogue.Topic) (p base.Partition) {
	for range chooseAmong {
		p = base.Partition(rand.N(t.Partitions))
		rt, ok := g.router.Known(keys.Partition(base.PartitionID{Topic: t.ID, Partition: p}))
		if ok && g.router.Leader(rt) == g.store.Node() {
			break
		}
	}
	return p
}
