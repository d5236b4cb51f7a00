package wire

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
)

// Envelope names the path of a message; see package relay.
type Envelope struct {
	Kind     EnvelopeKind
	Class    uint8 // the transport's message class
	From, To base.NodeID
	Via      base.NodeID // the node that forwards the message; 0 for the direct path
	// Epoch orders the paths that the two nodes have chosen. It is 0 in a probe of a path that the
	// sender has not chosen.
	Epoch uint64
}

// EnvelopeKind specifies what an Envelope carries.
type EnvelopeKind uint8

// These values are sent on the wire; never renumber them.
const (
	EnvelopeData  EnvelopeKind = 0 // another message
	EnvelopeProbe EnvelopeKind = 1 // nothing; the receiver returns an echo on the same path
	EnvelopeEcho  EnvelopeKind = 2 // nothing
)

// envelopeBytes is an upper bound on an envelope's size, both encoded and in memory.
const envelopeBytes = 48

func appendEnvelope(b []byte, e *Envelope) []byte {
	b = append(b, tagEnvelope, byte(e.Kind), e.Class)
	return codec.AppendNumbers(b, uint64(e.From), uint64(e.To), uint64(e.Via), e.Epoch)
}

// decodeEnveloped decodes an envelope and the message in it.
func decodeEnveloped(d *codec.Reader) (m Message) {
	e := &Envelope{Kind: EnvelopeKind(d.Byte())}
	e.Class = d.Byte()
	e.From = base.NodeID(d.Uvarint())
	e.To = base.NodeID(d.Uvarint())
	e.Via = base.NodeID(d.Uvarint())
	e.Epoch = d.Uvarint()
	if e.Kind > EnvelopeEcho {
		d.Fail("an envelope has the unknown kind %d", e.Kind)
	}
	if e.Kind == EnvelopeData {
		m = decodePayload(d, d.Byte())
	}
	m.Envelope = e
	return m
}
