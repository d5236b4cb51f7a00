package replication

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
)

// Seal is the data of the final log entry that a range writes under its current replication
// protocol. After a seal, the range can switch to the protocol in the field To. Entries after the
// seal are ignored.
//
// A seal takes effect only if the range's SpanEpoch and ConfigEpoch still match the seal's when the
// seal is applied. Otherwise the seal is ignored and the log continues.
type Seal struct {
	To                     base.Protocol
	SpanEpoch, ConfigEpoch uint64
}

// Append appends the encoding of the seal.
func (x *Seal) Append(b []byte) []byte {
	return codec.AppendNumbers(append(b, byte(x.To)), x.SpanEpoch, x.ConfigEpoch)
}

// Decode parses the data of a seal entry. Errors have kind Corrupt.
func (x *Seal) Decode(data []byte) error {
	r := codec.NewReader(data)
	x.To, x.SpanEpoch, x.ConfigEpoch = base.Protocol(r.Byte()), r.Uvarint(), r.Uvarint()
	return r.End("the log entry that ends a replication protocol")
}

// Ends reports whether applying the seal ends the log of range d. It returns false if the seal must
// be ignored.
func (x *Seal) Ends(d *base.RangeDescriptor) bool {
	c := ConfigurationOf(d)
	return x.To != 0 && x.To != d.Protocol && x.SpanEpoch == d.SpanEpoch && x.ConfigEpoch == d.ConfigEpoch && !c.Joint()
}
