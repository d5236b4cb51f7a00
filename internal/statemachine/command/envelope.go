package command

import (
	"encoding/binary"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/plant"
)

// An envelope is a header at fixed offsets, so that the orderer patches stamp and time
// in place, then the read list, the write list, and the body. A body does not repeat
// the keys and spans of the lists: its parts use them in order.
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

// These are the flags of a header.
const (
	flagRetry = 1
	flagTimed = 2
	flagLazy  = 4
)

// maxVersion is the newest version of any command's semantics that this binary knows.
const maxVersion = 0

// Encode returns the envelope of a command. body is a pointer to the type that h.Kind names;
// Encode derives the lists from it. It refuses with fault.Invalid a kind or version that this
// binary does not know, and a body of another type.
func Encode(h Header, body any) ([]byte, error) {
	if !h.known() {
		return nil, fault.New(fault.Invalid, "command kind %d version %d is not known", h.Kind, h.Version)
	}
	p, ok := h.Kind.row().encode(body)
	if !ok {
		return nil, fault.New(fault.Invalid, "a body of type %T does not belong to a command of kind %v", body, h.Kind)
	}
	if p.err != nil {
		return nil, p.err
	}
	env := make([]byte, headerSize, headerSize+16+p.size())
	env[offFormat] = envelopeFormat
	env[offKind] = byte(h.Kind)
	env[offVersion] = h.Version
	env[offFlags] = codec.Flag(flagRetry, h.IsRetry) | codec.Flag(flagTimed, h.Timed) | codec.Flag(flagLazy, h.Lazy)
	binary.LittleEndian.PutUint64(env[offClient:], h.Request.Client)
	binary.LittleEndian.PutUint64(env[offRequest:], h.Request.Number)
	binary.LittleEndian.PutUint64(env[offSpanEpoch:], h.SpanEpoch)
	SetTimestamp(env, h.Timestamp)
	SetTime(env, h.Time)
	for _, list := range [...][]base.Span{p.reads, p.writes} {
		env = binary.AppendUvarint(env, uint64(len(list)))
		for _, s := range list {
			env = codec.AppendSpan(env, s)
		}
	}
	return append(append(env, p.body...), p.tail...), nil
}

func readSpans(d *codec.Reader) []base.Span {
	spans := codec.Make[base.Span](d, 2)
	for i := range spans {
		spans[i] = d.Span()
	}
	return spans
}

// SetTimestamp sets the commit timestamp of an envelope that Encode made.
func SetTimestamp(env []byte, ts base.Timestamp) {
	binary.LittleEndian.PutUint64(env[offTimestamp:], uint64(ts))
}

// SetTime sets the time of an envelope that Encode made.
func SetTime(env []byte, t base.Timestamp) {
	binary.LittleEndian.PutUint64(env[offTime:], uint64(t))
}

// DecodeHeader reads an envelope's header. An unknown format version is a fault of
// kind Unimplemented, anything that does not parse one of kind Corrupt.
func DecodeHeader(env []byte) (Header, error) {
	if len(env) > 0 && env[offFormat] != envelopeFormat {
		return Header{}, codec.UnknownFormat(env[offFormat], envelopeFormat, "a command")
	}
	if len(env) < headerSize || env[offFlags]&^(flagRetry|flagTimed|flagLazy) != 0 {
		return Header{}, fault.New(fault.Corrupt, "a command's header does not parse")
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

// Touches returns the keys and spans that a command may read and may write, without
// decoding its body. They alias env.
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

// Changes returns the keys and spans where reads may find something else once a command is applied.
// all says that they may do so anywhere in the range.
func Changes(env []byte) (writes []base.Span, all bool) {
	h, err := DecodeHeader(env)
	if err != nil || h.Kind == KindSplit {
		return nil, true
	}
	if h.Kind == KindPrewrite && plant.On(plant.LocksUnlisted) {
		return nil, false
	}
	_, writes, err = Touches(env)
	return writes, err != nil
}

// Decode reads an envelope. The command aliases env. A kind or version that this binary
// does not know is a fault of kind Unimplemented, and so is an unknown format version;
// any other failure is one of kind Corrupt. An orderer decodes a command of another node
// before it appends it, because Apply takes a corrupt command for a broken replica.
func Decode(env []byte) (*Command, error) {
	h, err := DecodeHeader(env)
	if err != nil {
		return nil, err
	}
	if !h.known() {
		return nil, fault.New(fault.Unimplemented,
			"a command of kind %d version %d was written by a later version of Almanac; this one does not know it",
			h.Kind, h.Version).
			WithRemedy("run that version, or a later one, on this node")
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

// known says whether this binary can encode, decode and apply such a command.
func (h *Header) known() bool { return h.Kind.known() && h.Version <= maxVersion }
