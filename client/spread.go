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
	number uint32 // selects the current partition, modulo the topic's partition count
	until  time.Time
	bytes  int // bytes left before another partition is chosen
}

const (
	// The partitioner switches to another partition when it reaches either of these limits: a time,
	// or a number of published bytes. With batched publishes, a byte limit of 64 KiB costs the
	// nodes about 10% more CPU than 1 MiB. The time limit has less effect on CPU use.
	stickyFor   = 200 * time.Millisecond
	stickyBytes = 1 << 20
	// maxPartitionProbes limits the partitioner's search for a partition whose leader is
	// responsive. The partitioner tries at most this many random partitions.
	maxPartitionProbes = 16
)

// choose returns the partition for a publish of the given size in bytes. The argument `ranges`
// holds the topic's routes. It is empty if the client does not know them.
func (s *partitioner) choose(ranges []route, bytes int) uint32 {
	s.mu.Lock()
	defer s.mu.Unlock()
	now := time.Now()
	expired := s.bytes <= 0 || now.After(s.until)
	if expired || !responsive(ranges, s.number) {
		s.number, s.until, s.bytes = pickPartition(ranges), now.Add(stickyFor), stickyBytes
	}
	s.bytes -= bytes
	return s.number
}

// pickPartition returns a random partition number. If any range has a responsive leader, the
// partition belongs to such a range.
func pickPartition(ranges []route) uint32 {
	for range maxPartitionProbes {
		if number := rand.Uint32(); responsive(ranges, number) {
			return number
		}
	}
	for i := range ranges {
		if r := &ranges[i]; r.hasLeader() {
			if len(r.start) == 0 {
				return 0
			}
			return binary.BigEndian.Uint32(r.start)
		}
	}
	return rand.Uint32()
}

// responsive reports whether the leader of a partition is responsive. It assumes so if the client
// does not know the topic's ranges.
func responsive(ranges []route, number uint32) bool {
	return len(ranges) == 0 || find(ranges, partitionKey(ranges, number)).hasLeader()
}

// routePublish chooses a partition for those events in r that have no ordering key or message ID.
// It stores the choice in r, so that every attempt uses the same partition.
//
// The result is a routing key, which directs the request to the node that leads the first event's
// partition. The result is nil if the client does not know the topic's ranges.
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

// partitionKey returns the key under which the route cache finds a partition's range. It takes the
// partition number modulo the topic's partition count.
func partitionKey(ranges []route, number uint32) []byte {
	return binary.BigEndian.AppendUint32(nil, number%ranges[0].partitions)
}

// partitionBound converts one boundary of a topic's range to a routing key. The boundary is a
// partition number in decimal. An empty boundary becomes nil.
func partitionBound(decimal []byte) []byte {
	n, err := strconv.ParseUint(string(decimal), 10, 32)
	if err != nil {
		return nil
	}
	return binary.BigEndian.AppendUint32(nil, uint32(n))
}
