package admission

import (
	"bytes"
	"encoding/base64"

	"google.golang.org/grpc/mem"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/protodecode"
)

// A nested message can take two bytes in a request and a hundred times as much once it is decoded,
// so a call reserves that memory before it decodes a large request.

const (
	minMessageBytes     = 2
	decodedMessageBytes = 192
	// jsonElementBytes covers an element of a growing list, or an entry of a map.
	jsonElementBytes = 48
	// numbersPerMessage is how many decoded numbers take as much memory as a message.
	numbersPerMessage = decodedMessageBytes / 8
	// uncountedRequestBytes is the size up to which counting would cost more than it protects.
	uncountedRequestBytes = 64 << 10
	// maxCountedDepth exceeds the nesting of any valid request.
	maxCountedDepth = 64
	// minStreamDecodeBytes lets even a small node decode any frame that Almanac's client fills with
	// small calls.
	minStreamDecodeBytes = 32 << 20
)

// AdmitJSON is like Admit for a request in JSON. It overestimates a request whose strings contain
// punctuation, which base64 does not.
func (c *Call) AdmitJSON(request []byte) error {
	binaryBytes := base64.RawStdEncoding.DecodedLen(len(request))
	if len(request) <= uncountedRequestBytes {
		return c.Hold(2 * binaryBytes)
	}
	objects := bytes.Count(request, []byte("{"))
	elements := bytes.Count(request, []byte(","))
	return c.Hold(2*binaryBytes + objects*decodedMessageBytes + elements*jsonElementBytes)
}

// Admit reserves the memory for decoding a request into m, and for the command that will be built
// from it. It returns the same errors as Hold.
func (c *Call) Admit(request []byte, m proto.Message) error {
	if err := c.Hold(2 * len(request)); err != nil {
		return err
	}
	if len(request) <= uncountedRequestBytes {
		return nil
	}
	return c.Hold(decodedMessageBytes * countMessages(request, m.ProtoReflect().Descriptor(), 0))
}

// streamLimit limits the decoded size of a message on a stream. It reserves nothing, because a
// rejection ends the whole stream, and a temporary shortage of memory must not do that.
type streamLimit struct{ pool *Pool }

// Admit returns a TooLarge error if an encoded request has too many nested messages.
func (l streamLimit) Admit(request []byte, m proto.Message) error {
	if l.pool == nil {
		return nil
	}
	limit := int(max(maxCallBytes(l.pool), minStreamDecodeBytes) / decodedMessageBytes)
	if len(request)/minMessageBytes <= limit {
		return nil
	}
	if n := countMessages(request, m.ProtoReflect().Descriptor(), 0); n > limit {
		return fault.New(fault.TooLarge, "a message on the stream has %d nested messages, but this node allows only %d",
			n, limit).WithRemedy("send smaller batches, or give the node more memory with --memory")
	}
	return nil
}

// admitter decides whether a request may be decoded into the message m.
type admitter interface {
	Admit(request []byte, m proto.Message) error
}

// incoming is a request that the codec decodes only if there is memory for it.
type incoming struct {
	message  proto.Message
	memory   admitter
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

// joinBuffers holds the buffers in which the frames of a request are joined. A pool clears each
// buffer that it reuses, and gRPC's default pool has no size between 32 KiB and 1 MiB.
var joinBuffers = mem.NewTieredBufferPool(4<<10, 16<<10, 32<<10, 64<<10, 128<<10, 256<<10, 512<<10, 1<<20)

// Unmarshal implements encoding.CodecV2.
func (c codec) Unmarshal(data mem.BufferSlice, v any) error {
	in, ok := v.(*incoming)
	if !ok {
		return c.CodecV2.Unmarshal(data, v)
	}
	whole := data.MaterializeToBuffer(joinBuffers)
	defer whole.Free()
	in.rejected = in.memory.Admit(whole.ReadOnlyData(), in.message)
	if in.rejected != nil {
		return nil // gRPC would report an error of the codec as an internal one
	}
	return protodecode.Unmarshal(whole.ReadOnlyData(), in.message)
}

// countMessages returns the number of messages that are nested in an encoded message, or an upper
// bound. The elements of other lists count too, because they also grow when they are decoded. It
// stops at malformed data, as the decoder does.
func countMessages(b []byte, d protoreflect.MessageDescriptor, depth int) (count int) {
	if depth == maxCountedDepth {
		return len(b) / minMessageBytes
	}
	for fields := d.Fields(); len(b) > 0; {
		number, kind, n := protowire.ConsumeField(b)
		if n < 0 {
			break
		}
		switch f := fields.ByNumber(number); {
		case f == nil:
		case kind == protowire.BytesType && f.Message() != nil:
			_, _, tag := protowire.ConsumeTag(b)
			nested, _ := protowire.ConsumeBytes(b[tag:])
			count += 1 + countMessages(nested, f.Message(), depth+1)
		case f.IsPacked():
			count += 1 + n/numbersPerMessage
		case f.IsList():
			count++
		}
		b = b[n:]
	}
	return count
}
