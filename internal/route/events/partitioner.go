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

// PartitionOf returns the partition of an event (E4). It takes the FNV-1a 64 hash of the ordering
// key, modulo the number of partitions. Without an ordering key, it hashes the message ID instead.
// If the event has neither, it returns the fallback partition `keyless`.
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

// choices is a sticky partitioner. For each topic, it holds the partition that currently receives
// the events without an ordering key or message ID.
type choices struct {
	mu     sync.Mutex
	topics map[base.TopicID]*choice
}

type choice struct {
	partition base.Partition
	until     clock.Mono
	bytes     int // bytes left until another partition is chosen
}

// The sticky partitioner switches to another partition when it reaches either of these limits: the
// time spent on one partition, or the bytes published to it.
const (
	choiceTTL   = 50 * time.Millisecond
	choiceBytes = 64 << 10
)

// keylessPartition returns the partition for events that have neither an ordering key nor a message
// ID (E4). Every attempt of a request must use the same partition. In order of preference, the
// result is:
//  1. the partition that the client chose;
//  2. a partition derived from the request ID;
//  3. this node's current sticky partition.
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

// chosen returns this node's current sticky partition for a topic. Events without an ordering key
// or message ID go to that partition. Requests that arrive close together thus get the same
// partition, and can share a log command.
func (g *Gateway) chosen(t *catalogue.Topic, events []timeline.NewEvent, now clock.Mono) base.Partition {
	g.choices.mu.Lock()
	defer g.choices.mu.Unlock()
	c := g.choices.topics[t.ID]
	if c == nil {
		if len(g.choices.topics) > 10_000 { // entries of deleted topics are never removed, so cap the map's size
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

// maxPartitionProbes limits the search for a partition whose leader is responsive.
const maxPartitionProbes = 16

// choose returns a random partition of the topic, if possible one whose leader is responsive. It
// must not prefer this node's partitions, because all publishes may arrive through one node.
func (g *Gateway) choose(t *catalogue.Topic) (p base.Partition) {
	for range maxPartitionProbes {
		p = base.Partition(rand.N(t.Partitions))
		rt, ok := g.router.CachedRoute(keys.Partition(base.PartitionID{Topic: t.ID, Partition: p}))
		if !ok || !g.store.Silent(g.router.Leader(rt)) {
			break
		}
	}
	return p
}
