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
	number uint32 // the chosen partition, modulo the partition count of any topic
	until  time.Time
	bytes  int // bytes left before another partition is chosen
}

const (
	// A choice of partition expires after this time or this many bytes. With 64 KiB, batches of
	// events cost the nodes about 10% more CPU than with 1 MiB. The time matters less.
	stickyFor   = 200 * time.Millisecond
	stickyBytes = 1 << 20
	// maxPartitionProbes is how many random partitions choose tries in search of one with a
	// responsive leader.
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

// routePublish sets the partition for the events of a request that may go to any partition, so that
// every attempt uses the same one. It returns the routing key of the first event's partition, whose
// leader should receive the request, or nil if the client does not know the topic's ranges.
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

// partitionBound converts a bound of a topic's range from a decimal partition number to a routing
// key. An empty bound becomes nil.
func partitionBound(decimal []byte) []byte {
	n, err := strconv.ParseUint(string(decimal), 10, 32)
	if err != nil {
		return nil
	}
	return binary.BigEndian.AppendUint32(nil, uint32(n))
}
