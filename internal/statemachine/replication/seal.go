package replication

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
)

// Seal is the data of the final log entry before a range changes its replication protocol. Entries
// after it are ignored. If the range's epochs differ from the seal's when it is applied, the seal
// itself is ignored and the log continues.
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

// Ends reports whether the seal takes effect on range d and so ends its log.
func (x *Seal) Ends(d *base.RangeDescriptor) bool {
	c := ConfigurationOf(d)
	return x.To != 0 && x.To != d.Protocol && x.SpanEpoch == d.SpanEpoch && x.ConfigEpoch == d.ConfigEpoch && !c.Joint()
}
