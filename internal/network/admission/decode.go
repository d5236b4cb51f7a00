package admission

import (
	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/almanacdb/almanac/internal/core/fault"
)

// A nested message can take two bytes in a request and a hundred times as much once it is decoded,
// so a call reserves that memory before it decodes a large request.

const (
	decodedMessageBytes = 192
	// uncountedRequestBytes is the size up to which counting would cost more than it protects.
	uncountedRequestBytes = 64 << 10
	// maxCountedDepth exceeds the nesting of any valid request.
	maxCountedDepth = 64
	// minStreamDecodeBytes lets even a small node decode any frame that Almanac's client fills with
	// small calls.
	minStreamDecodeBytes = 32 << 20
)

// HoldMessages reserves the memory for decoding n messages. It returns the same errors as Hold.
func (c *Call) HoldMessages(n int) error { return c.Hold(n * decodedMessageBytes) }

// streamLimit limits the decoded size of a message on a stream. It reserves nothing, because a
// rejection ends the whole stream, and a temporary shortage of memory must not do that.
type streamLimit struct{ pool *Pool }

// HoldMessages returns a TooLarge error if n messages exceed the limit.
func (l streamLimit) HoldMessages(n int) error {
	if l.pool == nil {
		return nil
	}
	if limit := max(maxCallBytes(l.pool), minStreamDecodeBytes) / decodedMessageBytes; int64(n) > limit {
		return fault.New(fault.TooLarge, "a message on the stream has %d nested messages, but this node allows only %d",
			n, limit).WithRemedy("send smaller batches, or give the node more memory with --memory")
	}
	return nil
}

// incoming is a request that the codec decodes only if there is memory for it.
type incoming struct {
	message  proto.Message
	memory   interface{ HoldMessages(n int) error }
	rejected error
}

// Message returns the protobuf message, given the argument with which a stream interceptor's
// RecvMsg or SendMsg was called.
func Message(m any) any {
	switch m := m.(type) {
	case *incoming:
		return m.message
	case *outgoing:
		return m.message
	}
	return m
}

// Unmarshal implements encoding.CodecV2.
func (c codec) Unmarshal(data mem.BufferSlice, v any) error {
	in, ok := v.(*incoming)
	switch {
	case !ok:
		return c.CodecV2.Unmarshal(data, v)
	case data.Len() <= uncountedRequestBytes:
		return c.CodecV2.Unmarshal(data, in.message)
	}
	whole := data.MaterializeToBuffer(mem.DefaultBufferPool())
	defer whole.Free()
	n := countMessages(whole.ReadOnlyData(), in.message.ProtoReflect().Descriptor(), 0)
	if in.rejected = in.memory.HoldMessages(n); in.rejected != nil {
		return nil // gRPC would report an error of the codec as an internal one
	}
	return proto.Unmarshal(whole.ReadOnlyData(), in.message)
}

// countMessages returns the number of messages that are nested in an encoded message, or an upper
// bound. It stops at malformed data, as the decoder does.
func countMessages(b []byte, d protoreflect.MessageDescriptor, depth int) (count int) {
	if depth == maxCountedDepth {
		return len(b) / 2
	}
	for fields := d.Fields(); len(b) > 0; {
		number, kind, n := protowire.ConsumeField(b)
		if n < 0 {
			break
		}
		if f := fields.ByNumber(number); kind == protowire.BytesType && f != nil && f.Message() != nil {
			_, _, tag := protowire.ConsumeTag(b)
			nested, _ := protowire.ConsumeBytes(b[tag:])
			count += 1 + countMessages(nested, f.Message(), depth+1)
		}
		b = b[n:]
	}
	return count
}
