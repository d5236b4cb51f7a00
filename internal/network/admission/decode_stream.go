package admission

import (
	"context"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/almanacdb/almanac/internal/core/fault"
)

const (
	// minStreamDecodeBytes lets even a small node decode any frame that Almanac's client fills with
	// small calls.
	minStreamDecodeBytes = 32 << 20
	// freeStreamMessages is how many nested messages a stream may decode without a reservation, so
	// that ordinary traffic never waits for another stream. The number of streams bounds that
	// memory.
	freeStreamMessages = 512
	// decodeRetryDelay is the pause of a stream that waits for memory to decode a message.
	decodeRetryDelay = 5 * time.Millisecond
)

// decodedStreams returns the pool that all streams share for their decoded messages.
func (in *MemoryLimiter) decodedStreams() *Pool {
	in.decodedOnce.Do(func() { in.decoded = NewPool(max(maxCallBytes(in.Bytes), minStreamDecodeBytes)) })
	return in.decoded
}

// limitedStream is a gRPC stream that reserves memory for its latest message, until its handler
// asks for the next one or returns. A rejection would end the whole stream, so it waits during a
// temporary shortage, and flow control then slows its client down.
type limitedStream struct {
	grpc.ServerStream
	status   func(context.Context, error) error
	pool     *Pool
	received incoming // a stream has at most one receive in progress

	mu    sync.Mutex // A handler may receive on a goroutine that outlives it.
	held  int
	ended bool
}

// RecvMsg implements grpc.ServerStream.
func (s *limitedStream) RecvMsg(m any) error {
	s.replaceHeld(0)
	s.received = incoming{message: m.(proto.Message), memory: s}
	err := s.ServerStream.RecvMsg(&s.received)
	s.received.message = nil
	if err == nil && s.received.rejected != nil {
		return s.status(s.Context(), s.received.rejected)
	}
	return err
}

// Admit implements admitter. It returns a TooLarge error if a request has too many nested messages.
func (s *limitedStream) Admit(request []byte, m proto.Message) error {
	if len(request)/minMessageBytes <= freeStreamMessages {
		return nil
	}
	n := countMessages(request, m.ProtoReflect().Descriptor(), 0).all
	if n <= freeStreamMessages {
		return nil
	}
	if limit := int(s.pool.Limit() / decodedMessageBytes); n > limit {
		return fault.New(fault.TooLarge, "a message on the stream has %d nested messages, but this node allows only %d",
			n, limit).WithRemedy("send smaller batches, or give the node more memory with --memory")
	}
	for !s.pool.Take(n * decodedMessageBytes) {
		select {
		case <-time.After(decodeRetryDelay):
		case <-s.Context().Done():
			return status.FromContextError(s.Context().Err()).Err()
		}
	}
	s.replaceHeld(n * decodedMessageBytes)
	return nil
}

// replaceHeld releases the stream's reservation, and takes over one of n bytes.
func (s *limitedStream) replaceHeld(n int) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.ended {
		s.pool.Put(n)
		return
	}
	if s.held > 0 { // Most messages hold nothing, and must not contend for the pool.
		s.pool.Put(s.held)
	}
	s.held = n
}

// end releases the stream's reservation after its handler has returned.
func (s *limitedStream) end() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.pool.Put(s.held)
	s.ended = true
}
