package client

import (
	"cmp"
	"encoding/binary"
	"hash/fnv"
	"math/rand/v2"
	"strconv"
	"sync"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

// partitioner is a sticky partitioner for events that have neither an ordering key nor a message
// ID. Publishes that are close in time get the same partition, so that they are batched into the
// same messages and commands.
type partitioner struct {
	mu     sync.Mutex
	number uint32 // the chosen partition is this number modulo the topic's partition count
	until  time.Time
	bytes  int // bytes left before another partition is chosen
}

const (
	// The partitioner switches partitions after the time stickyFor or after stickyBytes of events,
	// whichever comes first. Lowering stickyBytes from 1 MiB to 64 KiB makes the nodes use about
	// 10% more CPU when events are published in batches. The time limit has less effect on CPU use.
	stickyFor   = 200 * time.Millisecond
	stickyBytes = 1 << 20
	// maxPartitionProbes is the maximum number of random partitions that the partitioner tries when
	// it looks for a partition with a responsive leader.
	maxPartitionProbes = 16
)

// choose returns the partition for a publish of the given size. ranges holds the routes of the
// topic, and is empty if the client does not know them.
func (s *partitioner) choose(ranges []route, bytes int) uint32 {
	s.mu.Lock()
	defer s.mu.Unlock()
	now := time.Now()
	expired := s.bytes <= 0 || now.After(s.until)
	for range maxPartitionProbes {
		if !expired {
			if len(ranges) == 0 || find(ranges, partitionKey(ranges, s.number)).hasLeader() {
				break
			}
		}
		s.number, s.until, s.bytes, expired = rand.Uint32(), now.Add(stickyFor), stickyBytes, false
	}
	s.bytes -= bytes
	return s.number
}

// routePublish chooses the partition for the request's events that have no ordering key or message
// ID. It stores the choice in r, so that every attempt uses the same partition.
//
// It returns the routing key of the first event's partition, so that the request goes to that
// partition's leader. The result is nil if the client does not know the topic's ranges.
func (c *Client) routePublish(r *almanacv1.PublishRequest, bytes int) []byte {
	ranges := c.routes.in(place{topic: r.GetTopic()})
	number := c.partitioner.choose(ranges, bytes)
	r.Partition = &number
	if len(ranges) == 0 || len(r.GetEvents()) == 0 {
		return nil
	}
	e := r.GetEvents()[0]
	if name := cmp.Or(string(e.GetOrderingKey()), e.GetMessageId()); name != "" {
		h := fnv.New64a()
		_, _ = h.Write([]byte(name)) // it never fails
		number = uint32(h.Sum64() % uint64(ranges[0].partitions))
	}
	return partitionKey(ranges, number)
}

// partitionKey returns the routing key of a partition within the ranges of its topic.
func partitionKey(ranges []route, number uint32) []byte {
	return binary.BigEndian.AppendUint32(nil, number%ranges[0].partitions)
}

// partitionBound converts the start or end of a topic's range, which is a decimal partition number,
// to a routing key. An empty bound becomes nil.
func partitionBound(decimal []byte) []byte {
	n, err := strconv.ParseUint(string(decimal), 10, 32)
	if err != nil {
		return nil
	}
	return binary.BigEndian.AppendUint32(nil, uint32(n))
}
