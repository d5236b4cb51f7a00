package wire

import (
	"encoding/binary"
	"hash/crc32"
	"math"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/invariant"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// A frame consists of three parts: one byte for the format version, a checksum, and the
// concatenated messages. The checksum is the CRC32C of the messages, stored in little-endian order.

// FrameVersion is the version of the frame format. It must never decrease.
const FrameVersion = 1

const frameHeader = 5

var castagnoli = crc32.MakeTable(crc32.Castagnoli)

// MaxBody is the maximum total length of a reply body, which can be split over several messages. It
// equals the size of the largest message that gRPC can send to a client.
const MaxBody = math.MaxInt32

// The first byte of a message is one of these tags. They are sent on the wire; never renumber them.
const (
	tagReplication = 1
	tagCall        = 2
	tagReply       = 3
	tagPart        = 4
	tagTracedCall  = 5
	tagEnvelope    = 6
)

// AppendFrame appends a frame that holds msgs. The frame aliases none of them.
func AppendFrame(b []byte, msgs []Message) []byte {
	start := len(b)
	b = append(b, FrameVersion, 0, 0, 0, 0)
	for i := range msgs {
		b = AppendMessage(b, &msgs[i])
	}
	sum := crc32.Checksum(b[start+frameHeader:], castagnoli)
	binary.LittleEndian.PutUint32(b[start+1:], sum)
	return b
}

// DecodeMessages returns the messages of a frame. The messages share memory with the frame, so the
// caller must not reuse the frame. A caller that keeps part of a message for long should copy that
// part, so that the frame can be freed. DecodeMessages returns a Corrupt error for any input that
// AppendFrame cannot have produced.
func DecodeMessages(frame []byte) ([]Message, error) {
	if len(frame) < frameHeader {
		return nil, fault.New(fault.Corrupt, "a frame of %d bytes is shorter than the frame header", len(frame))
	}
	if frame[0] != FrameVersion {
		return nil, fault.New(fault.Corrupt, "a frame has format version %d, but this node supports version %d",
			frame[0], FrameVersion).WithRemedy("run the same release on all nodes")
	}
	body := frame[frameHeader:]
	if sum := crc32.Checksum(body, castagnoli); sum != binary.LittleEndian.Uint32(frame[1:]) {
		return nil, fault.New(fault.Corrupt, "a frame of %d bytes failed its checksum", len(frame))
	}
	d := codec.NewReader(body)
	var msgs []Message
	for d.Len() > 0 {
		m := decodeMessage(&d)
		if d.Failed() {
			break
		}
		msgs = append(msgs, m)
	}
	if err := d.End("a frame"); err != nil {
		return nil, err
	}
	return msgs, nil
}

// AppendMessage appends the encoding of one message within a frame. It panics if m is empty.
func AppendMessage(b []byte, m *Message) []byte {
	if e := m.Envelope; e != nil {
		b = appendEnvelope(b, e)
		if e.Kind != EnvelopeData {
			return b
		}
	}
	switch {
	case m.Replication != nil:
		return appendReplication(append(b, tagReplication), m.Replication)
	case m.Call != nil:
		c := m.Call
		if t := c.Trace; t != nil {
			b = append(append(append(b, tagTracedCall), t.TraceID[:]...), t.SpanID[:]...)
		} else {
			b = append(b, tagCall)
		}
		b = append(b, byte(c.Method))
		b = codec.AppendNumbers(b, c.ID, uint64(c.Range), uint64(c.TimeoutMS))
		return codec.AppendBytes(b, c.Body)
	case m.Reply != nil:
		r := m.Reply
		if r.Total != 0 {
			b = codec.AppendNumbers(append(b, tagPart), r.ID, r.Offset, r.Total)
			return codec.AppendBytes(b, r.Body)
		}
		b = binary.AppendUvarint(append(b, tagReply), r.ID)
		b = codec.AppendFault(b, r.Fault)
		return codec.AppendBytes(b, r.Body)
	}
	invariant.Violated("a message between nodes must have one field set")
	return b
}

func decodeMessage(d *codec.Reader) Message {
	tag := d.Byte()
	if tag == tagEnvelope {
		return decodeEnveloped(d)
	}
	return decodePayload(d, tag)
}

func decodePayload(d *codec.Reader, tag byte) Message {
	switch tag {
	case tagReplication:
		m := &replication.Message{}
		decodeReplication(d, m)
		return Message{Replication: m}
	case tagCall, tagTracedCall:
		c := &Call{}
		if tag == tagTracedCall {
			c.Trace = decodeTrace(d)
		}
		c.Method = Method(d.Byte())
		c.ID = d.Uvarint()
		c.Range = base.RangeID(d.Uvarint())
		c.TimeoutMS = d.Uint32()
		c.Body = d.Bytes()
		return Message{Call: c}
	case tagReply:
		r := &Reply{ID: d.Uvarint()}
		r.Fault = d.Fault()
		r.Body = d.Bytes()
		return Message{Reply: r}
	case tagPart:
		r := &Reply{ID: d.Uvarint()}
		r.Offset, r.Total = d.Uvarint(), d.Uvarint()
		r.Body = d.Bytes()
		if end := r.Offset + uint64(len(r.Body)); len(r.Body) == 0 || end < r.Offset || end > r.Total ||
			r.Total > MaxBody {
			d.Fail("a reply part of %d bytes at offset %d is not valid for a body of %d bytes",
				len(r.Body), r.Offset, r.Total)
		}
		return Message{Reply: r}
	default:
		d.Fail("a message has the unknown tag %d", tag)
		return Message{}
	}
}

func decodeTrace(d *codec.Reader) *Trace {
	t := &Trace{}
	for _, id := range [...][]byte{t.TraceID[:], t.SpanID[:]} {
		for i := range id {
			id[i] = d.Byte()
		}
	}
	return t
}

// Size estimates how many bytes of memory a message uses. The estimate is never below the message's
// encoded size. It is cheap to compute, so queues can use it to limit their memory.
func Size(m *Message) int {
	if m.Envelope != nil {
		return envelopeBytes + payloadSize(m)
	}
	return payloadSize(m)
}

func payloadSize(m *Message) int {
	switch {
	case m.Replication != nil:
		return replicationSize(m.Replication)
	case m.Call != nil:
		return 72 + len(m.Call.Body)
	case m.Reply != nil:
		n := 48 + len(m.Reply.Body)
		if f := m.Reply.Fault; f != nil {
			n += 48 + len(f.Text) + len(f.Remedy)
		}
		return n
	}
	return 0
}
