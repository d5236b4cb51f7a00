package replication

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
)

// Seal is the content of the log entry that ends a range's log under its current replication
// protocol. Any later entries are ignored. The range can then switch to a new protocol, given by
// the field To.
//
// A seal takes effect only if its SpanEpoch and ConfigEpoch match those of the range when it is
// applied. Otherwise the seal is ignored and the log continues.
type Seal struct {
	To                     base.Protocol
	SpanEpoch, ConfigEpoch uint64
}

// Append appends the encoded Seal to b.
func (x *Seal) Append(b []byte) []byte {
	return codec.AppendNumbers(append(b, byte(x.To)), x.SpanEpoch, x.ConfigEpoch)
}

// Decode parses the data of a seal entry. Errors have kind Corrupt.
func (x *Seal) Decode(data []byte) error {
	r := codec.NewReader(data)
	x.To, x.SpanEpoch, x.ConfigEpoch = base.Protocol(r.Byte()), r.Uvarint(), r.Uvarint()
	return r.End("the log entry that ends a replication protocol")
}

// Ends reports whether this seal (a final log entry) is valid for range d, and therefore ends the
// range's log. If Ends returns false, the seal must be ignored.
func (x *Seal) Ends(d *base.RangeDescriptor) bool {
	c := ConfigurationOf(d)
	return x.To != 0 && x.To != d.Protocol && x.SpanEpoch == d.SpanEpoch && x.ConfigEpoch == d.ConfigEpoch && !c.Joint()
}
