package replication

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
)

// Seal is the data of the entry with which a range's log ends before the range changes its
// protocol. The entries behind it are void. If the range has other epochs when a replica applies
// the entry, the entry itself is void, and the log goes on.
type Seal struct {
	To                     base.Protocol
	SpanEpoch, ConfigEpoch uint64
}

// Append appends the encoding of the seal.
func (x *Seal) Append(b []byte) []byte {
	return codec.AppendNumbers(append(b, byte(x.To)), x.SpanEpoch, x.ConfigEpoch)
}

// Decode reads the data of an entry. Errors are faults of kind Corrupt.
func (x *Seal) Decode(data []byte) error {
	r := codec.NewReader(data)
	x.To, x.SpanEpoch, x.ConfigEpoch = base.Protocol(r.Byte()), r.Uvarint(), r.Uvarint()
	return r.End("the seal of a log")
}

// Ends says whether the log of a range ends with the seal.
func (x *Seal) Ends(d *base.RangeDescriptor) bool {
	c := ConfigurationOf(d)
	return x.To != 0 && x.To != d.Protocol && x.SpanEpoch == d.SpanEpoch && x.ConfigEpoch == d.ConfigEpoch && !c.Joint()
}
