package wire

import (
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/statemachine/lease"
)

// KeyLeasesRequest is a linearizable read of the key leases in a span of one range.
type KeyLeasesRequest struct {
	Span base.Span
	// Limit is the maximum number of leases. If Span is a single key, it is the maximum number of
	// that lease's entries, which start at the logical key From.
	Limit uint32
	From  []byte
}

// Append implements Body.
func (x *KeyLeasesRequest) Append(b []byte) []byte {
	return codec.AppendBytes(codec.AppendNumbers(codec.AppendSpan(b, x.Span), uint64(x.Limit)), x.From)
}

// Decode implements Body.
func (x *KeyLeasesRequest) Decode(b []byte) error {
	d := codec.NewReader(b)
	x.Span, x.Limit, x.From = d.Span(), d.Uint32(), d.Bytes()
	return d.End("KeyLeasesRequest")
}

// KeyLeases is the response to a KeyLeasesRequest.
type KeyLeases struct {
	Leases []lease.Lease
	More   bool // the limit has cut off Leases or Entries
	// Entries and Elapsed, the time since the last renewal, are set only for a single lease.
	Entries []lease.Entry
	Elapsed time.Duration
}

// Append implements Body.
func (x *KeyLeases) Append(b []byte) []byte {
	b = codec.AppendList(b, x.Leases, func(b []byte, l *lease.Lease) []byte {
		return l.Append(codec.AppendBytes(b, l.Key))
	})
	b = codec.AppendList(b, x.Entries, func(b []byte, e *lease.Entry) []byte {
		return e.Append(codec.AppendBytes(b, e.Key))
	})
	return codec.AppendNumbers(codec.AppendBool(b, x.More), uint64(x.Elapsed))
}

// Decode implements Body.
func (x *KeyLeases) Decode(b []byte) error {
	d := codec.NewReader(b)
	x.Leases = codec.List(&d, 24, func(d *codec.Reader, l *lease.Lease) {
		l.Key = d.Bytes()
		l.Read(d)
	})
	x.Entries = codec.List(&d, 3, func(d *codec.Reader, e *lease.Entry) {
		e.Key = d.Bytes()
		e.Read(d)
	})
	x.More, x.Elapsed = d.Bool(), time.Duration(d.Uvarint())
	return d.End("KeyLeases")
}
