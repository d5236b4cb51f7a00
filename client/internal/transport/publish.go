package transport

import (
	"cmp"
	"context"
	"encoding/binary"
	"hash/fnv"
	"math/rand/v2"
	"strconv"
	"sync"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client/internal/retry"
	"github.com/almanacdb/almanac/client/internal/rpcerr"
)

// Publish sends a request, with retries. Its events succeed or fail independently, so the function
// `record` gets the response or the error of each attempt, and returns the error to retry, or nil.
func (p *Pool) Publish(
	ctx context.Context, request *almanacv1.PublishRequest,
	record func(*almanacv1.PublishResponse, *rpcerr.Error) *rpcerr.Error,
) *rpcerr.Error {
	size := 0
	for _, e := range request.Events {
		size += EventBytes(e)
	}
	p.FollowSoon()
	c := Call{Pool: p, Class: retry.Deduplicated, ID: request.RequestId}
	deadline, _ := ctx.Deadline()
	admitted, e := c.enter(ctx, deadline, request, size)
	if e != nil {
		return e
	}
	c.began = time.Now()
	c.Target = Target{in: place{topic: request.Topic}, key: p.routePublish(request, size)}
	for {
		s, failure := c.Connect(ctx)
		var response *almanacv1.PublishResponse
		if failure == nil {
			response, failure = c.publish(ctx, s, request, size)
		}
		failure = record(response, failure)
		if failure == nil {
			admitted.Leave(nil)
			return nil
		}
		if e := c.HandleFailure(ctx, s, failure); e != nil {
			admitted.Leave(e)
			return e
		}
	}
}

// MaxStreamPublishBytes is the size of the largest publish request that is sent on the shared
// stream. A larger request would delay the other calls on the stream, so it uses a unary call.
const MaxStreamPublishBytes = 64 << 10

// publish makes one attempt to send the request. size is its estimated size in bytes.
func (c *Call) publish(
	ctx context.Context, s *Server, request *almanacv1.PublishRequest, size int,
) (*almanacv1.PublishResponse, *rpcerr.Error) {
	if size > MaxStreamPublishBytes {
		response := new(almanacv1.PublishResponse)
		return response, c.unaryWriteAttempt(ctx, s, almanacv1.Events_Publish_FullMethodName, request, response)
	}
	m, err := s.openStream(ctx)
	if err != nil {
		return nil, err
	}
	deadline, _ := ctx.Deadline()
	call := &almanacv1.StreamCall{Request: &almanacv1.StreamCall_Publish{Publish: request}}
	reply, err := c.streamAttempt(ctx, s, m, deadline, call)
	if err != nil {
		return nil, err
	}
	return reply.GetPublish(), nil
}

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
func (p *Pool) routePublish(r *almanacv1.PublishRequest, bytes int) []byte {
	ranges := p.routes.in(place{topic: r.GetTopic()})
	number := p.partitioner.choose(ranges, bytes)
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

// EventBytes estimates the size of an event in a request.
func EventBytes(e *almanacv1.NewEvent) int {
	const framing = 16 // bytes of protobuf overhead per event; also a generous estimate for each header
	n := framing + len(e.GetPayload()) + len(e.GetMessageId()) + len(e.GetOrderingKey())
	for _, h := range e.GetHeaders() {
		n += framing + len(h.GetName()) + len(h.GetValue())
	}
	return n
}
