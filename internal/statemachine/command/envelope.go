package command

import (
	"encoding/binary"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/core/fault"
)

// An envelope is the encoding of a command. It has four parts: a header, a list of the keys read, a
// list of the keys written, and a body.
//
// The header fields are at fixed offsets, so that the leader can set Header.Timestamp and
// Header.Time in place. The body contains no keys or spans of its own. Its decoder takes them from
// the two lists, in order.
const (
	envelopeFormat = 1

	offFormat    = 0
	offKind      = 1
	offVersion   = 2
	offFlags     = 3
	offClient    = 4
	offRequest   = 12
	offSpanEpoch = 20
	offTimestamp = 28
	offTime      = 36
	headerSize   = 44
)

// These are the flag bits in a command's header.
const (
	flagRetry = 1
	flagTimed = 2
	flagLazy  = 4
)

// maxVersion is the highest value of Header.Version that this binary supports. That field is the
// version of a command's semantics.
const maxVersion = 0

// Encode encodes a command for the log. The result is called an envelope. The argument `body` must
// be a pointer to the body type for h.Kind. Encode derives the lists of keys read and written from
// the body. It fails with fault.Invalid if the body has the wrong type, or if this binary does not
// know the command's kind or version.
func Encode(h Header, body any) ([]byte, error) {
	if !h.known() {
		return nil, fault.New(fault.Invalid, "unknown command kind %d or version %d", h.Kind, h.Version)
	}
	p, ok := h.Kind.row().encode(body)
	if !ok {
		return nil, fault.New(fault.Invalid, "a body of type %T does not belong to a command of kind %v", body, h.Kind)
	}
	if p.err != nil {
		return nil, p.err
	}
	env := p.body
	if !p.enveloped {
		env = append(p.newEnvelope(0), p.body...)
	}
	env[offFormat] = envelopeFormat
	env[offKind] = byte(h.Kind)
	env[offVersion] = h.Version
	env[offFlags] = codec.Flag(flagRetry, h.IsRetry) | codec.Flag(flagTimed, h.Timed) | codec.Flag(flagLazy, h.Lazy)
	binary.LittleEndian.PutUint64(env[offClient:], h.Request.Client)
	binary.LittleEndian.PutUint64(env[offRequest:], h.Request.Number)
	binary.LittleEndian.PutUint64(env[offSpanEpoch:], h.SpanEpoch)
	SetTimestamp(env, h.Timestamp)
	SetTime(env, h.Time)
	return append(env, p.tail...), nil
}

func readSpans(d *codec.Reader) []base.Span {
	spans := codec.Make[base.Span](d, 2)
	for i := range spans {
		spans[i] = d.Span()
	}
	return spans
}

// SetTimestamp sets the commit timestamp in a command that Encode has encoded.
func SetTimestamp(env []byte, ts base.Timestamp) {
	binary.LittleEndian.PutUint64(env[offTimestamp:], uint64(ts))
}

// SetTime sets Header.Time in a command that Encode has encoded.
func SetTime(env []byte, t base.Timestamp) {
	binary.LittleEndian.PutUint64(env[offTime:], uint64(t))
}

// DecodeHeader decodes the header of an envelope. It fails with Unimplemented for an unknown format
// version, and with Corrupt for a malformed header.
func DecodeHeader(env []byte) (Header, error) {
	if len(env) > 0 && env[offFormat] != envelopeFormat {
		return Header{}, codec.UnknownFormat(env[offFormat], envelopeFormat, "a command")
	}
	if len(env) < headerSize || env[offFlags]&^(flagRetry|flagTimed|flagLazy) != 0 {
		return Header{}, fault.New(fault.Corrupt,
			"cannot decode a command's header: it is truncated or has unknown flags")
	}
	return Header{
		Kind:    Kind(env[offKind]),
		Version: env[offVersion],
		RequestAttempt: base.RequestAttempt{
			Request: base.RequestID{
				Client: binary.LittleEndian.Uint64(env[offClient:]),
				Number: binary.LittleEndian.Uint64(env[offRequest:]),
			},
			IsRetry: env[offFlags]&flagRetry != 0,
		},
		SpanEpoch: binary.LittleEndian.Uint64(env[offSpanEpoch:]),
		Timed:     env[offFlags]&flagTimed != 0,
		Lazy:      env[offFlags]&flagLazy != 0,
		Timestamp: base.Timestamp(binary.LittleEndian.Uint64(env[offTimestamp:])),
		Time:      base.Timestamp(binary.LittleEndian.Uint64(env[offTime:])),
	}, nil
}

// Touches returns the spans that a command might read, and the spans that it might write. It does
// not decode the command's body. The results share memory with env.
func Touches(env []byte) (reads, writes []base.Span, err error) {
	if _, err := DecodeHeader(env); err != nil {
		return nil, nil, err
	}
	d := codec.NewReader(env[headerSize:])
	reads, writes = readSpans(&d), readSpans(&d)
	if d.Failed() {
		return nil, nil, d.End("a command")
	}
	return reads, writes, nil
}

// Changes returns the keys and spans whose contents the encoded command may change. The result
// `all` is true if the command may affect reads anywhere in the range.
func Changes(env []byte) (writes []base.Span, all bool) {
	h, err := DecodeHeader(env)
	if err != nil || h.Kind == KindSplit || h.Kind == KindMerge || h.Kind == KindEndLeases {
		return nil, true
	}
	_, writes, err = Touches(env)
	return writes, err != nil
}

// Decode decodes a command. The result aliases env. Decode fails with Unimplemented if this binary
// does not know the command's kind, version or format, and with Corrupt if env is malformed.
//
// The leader decodes a command from another node before appending it to the log, because a corrupt
// command in the log would stop every replica that applies it.
func Decode(env []byte) (*Command, error) {
	h, err := DecodeHeader(env)
	if err != nil {
		return nil, err
	}
	if !h.known() {
		return nil, fault.New(fault.Unimplemented,
			"cannot decode a command of kind %d version %d: it was written by a newer version of Almanac",
			h.Kind, h.Version).
			WithRemedy("upgrade this node to the version that wrote the command, or a later one")
	}
	d := codec.NewReader(env[headerSize:])
	c := &Command{Header: h}
	c.Reads, c.Writes = readSpans(&d), readSpans(&d)
	c.Body, err = h.Kind.row().decode(bodyDecoder{d, c.Reads, c.Writes})
	if err != nil {
		return nil, err
	}
	return c, nil
}

// known reports whether this binary can encode, decode and apply a command with this header.
func (h *Header) known() bool { return h.Kind.known() && h.Version <= maxVersion }
