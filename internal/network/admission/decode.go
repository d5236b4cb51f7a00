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
// so a call reserves that memory before it decodes a request. Small requests count too, because a
// client can send many at once.

const (
	minMessageBytes     = 2
	decodedMessageBytes = 192
	decodedHeaderBytes  = 108
	// jsonElementBytes covers an element of a growing list, or an entry of a map.
	jsonElementBytes = 48
	// numbersPerMessage is how many decoded numbers take as much memory as a message.
	numbersPerMessage = decodedMessageBytes / 8
	// maxCountedDepth exceeds the nesting of any valid request.
	maxCountedDepth = 64
)

// Admit reserves the memory for decoding a gRPC request into m, and for the command that will be
// built from it. It returns the same errors as Hold.
func (c *Call) Admit(request []byte, m proto.Message) error {
	if err := c.Hold(2 * len(request)); err != nil {
		return err
	}
	return c.Hold(decodedMessageBytes * countMessages(request, m.ProtoReflect().Descriptor(), 0).all)
}

// AdmitBody is like Admit for an HTTP body. The call has reserved the body while it arrived, and
// the command takes its place. The callback `trusted` may be nil; see holdNested.
func (c *Call) AdmitBody(body []byte, m proto.Message, trusted func() bool) error {
	if err := c.Hold(len(body)); err != nil {
		return err
	}
	n := countMessages(body, m.ProtoReflect().Descriptor(), 0)
	return c.holdNested(nestedCost{
		all: n.all * decodedMessageBytes, withoutHeaders: (n.all - n.headers) * decodedMessageBytes, headers: n.headers,
	}, trusted)
}

// AdmitJSON is like AdmitBody for a body in JSON. It overestimates a body whose strings contain
// punctuation, which base64 does not.
func (c *Call) AdmitJSON(body []byte, trusted func() bool) error {
	if err := c.Hold(base64.RawStdEncoding.DecodedLen(len(body))); err != nil {
		return err
	}
	objects := bytes.Count(body, []byte("{"))
	elements := bytes.Count(body, []byte(","))
	headers := min(objects, bytes.Count(body, []byte(`"name"`)))
	otherElements := max(0, elements-2*headers) // A comma follows the name and the whole header.
	return c.holdNested(nestedCost{
		all:            objects*decodedMessageBytes + elements*jsonElementBytes,
		withoutHeaders: (objects-headers)*decodedMessageBytes + otherElements*jsonElementBytes,
		headers:        headers,
	}, trusted)
}

// nestedCost estimates the memory for the nested messages of an HTTP body.
type nestedCost struct {
	all, withoutHeaders int // in bytes
	headers             int // the number of headers of events
}

// holdNested reserves the memory for the nested messages of an HTTP body. A valid batch can have
// more headers than one call may hold. If its caller is trusted, they take the limiter's pool
// Headers instead. That serves one call at a time, because applying the batch copies them again.
func (c *Call) holdNested(cost nestedCost, trusted func() bool) error {
	if c.in == nil || c.in.Headers == nil || c.leavesRoomForResponse(cost.all) || trusted == nil || !trusted() {
		return c.Hold(cost.all)
	}
	if err := c.Hold(cost.withoutHeaders); err != nil || cost.headers == 0 {
		return err
	}
	limit := c.in.Headers.Limit()
	if int64(cost.headers)*decodedHeaderBytes > limit {
		return fault.New(fault.TooLarge, "the request has %d headers, but this node's --memory allows only %d",
			cost.headers, limit/decodedHeaderBytes).
			WithRemedy("write in smaller batches, or give the node more memory")
	}
	if !c.in.Headers.Take(int(limit)) {
		return c.in.exhausted()
	}
	c.holdsHeaders.Store(true)
	return nil
}

// leavesRoomForResponse reports whether the call can hold n more bytes, and an eighth of its limit.
func (c *Call) leavesRoomForResponse(n int) bool {
	return c.held.Load()+int64(n) <= maxCallBytes(c.in.Bytes)/8*7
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

// messageCount counts nested messages, and the headers of events among them.
type messageCount struct{ all, headers int }

const headerMessage protoreflect.FullName = "almanac.v1.Header"

// countMessages returns the number of messages that are nested in an encoded message, or an upper
// bound. The elements of other lists count too, because they also grow when they are decoded. It
// stops at malformed data, as the decoder does.
func countMessages(b []byte, d protoreflect.MessageDescriptor, depth int) (count messageCount) {
	if depth == maxCountedDepth {
		return messageCount{all: len(b) / minMessageBytes}
	}
	if d.FullName() == headerMessage {
		return messageCount{headers: 1} // The caller counts it among all, and it has no nested messages.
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
			inner := countMessages(nested, f.Message(), depth+1)
			count.all += 1 + inner.all
			count.headers += inner.headers
		case f.IsPacked():
			count.all += 1 + n/numbersPerMessage
		case f.IsList():
			count.all++
		}
		b = b[n:]
	}
	return count
}

// NestedBytes estimates the memory for the nested messages and list elements of a decoded message.
// A handler reserves it for a part of a stream's message that it keeps after its next receive.
func NestedBytes(m proto.Message) int {
	encoded, _ := proto.Marshal(m) // It was decoded, so it is valid. Reflection would be much slower.
	return decodedMessageBytes * countMessages(encoded, m.ProtoReflect().Descriptor(), 0).all
}
