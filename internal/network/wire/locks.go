package wire

import (
	"bytes"
	"cmp"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/statemachine/twophase"
)

// LocksRequest asks a node for the locks of transactions in the ranges that it orders.
type LocksRequest struct {
	Spans  []base.Span    // only locks in these
	Range  base.RangeID   // only those in this range; 0: in any
	Before base.Timestamp // only those that are there since earlier
	Limit  uint32         // only the oldest so many
}

// Append implements Body.
func (x *LocksRequest) Append(b []byte) []byte {
	b = codec.AppendSpans(b, x.Spans)
	return codec.AppendNumbers(b, uint64(x.Range), uint64(x.Before), uint64(x.Limit))
}

// Decode implements Body.
func (x *LocksRequest) Decode(b []byte) error {
	d := codec.NewReader(b)
	x.Spans = d.Spans()
	x.Range, x.Before, x.Limit = base.RangeID(d.Uvarint()), base.Timestamp(d.Uvarint()), d.Uint32()
	return d.End("LockAsk")
}

// Locks are the locks that a LocksRequest selects.
type Locks struct {
	List  []Lock // the oldest first
	Total uint64 // without the limit
}

// Lock is a lock of a transaction.
type Lock struct {
	Range base.RangeID
	Kind  LockKind
	base.Holder
}

// LockKind says what is locked. On the wire; never renumber.
type LockKind uint8

// The kinds of locks.
const (
	KeyLock   LockKind = 1
	EventLock LockKind = 2 // what a transaction does to events of a partition
)

// Oldest returns the oldest n of some locks, whose order it changes.
func Oldest(list []Lock, n int) []Lock {
	slices.SortFunc(list, func(a, b Lock) int {
		return cmp.Or(cmp.Compare(a.At, b.At), cmp.Compare(a.Range, b.Range), bytes.Compare(a.Key, b.Key))
	})
	return list[:min(n, len(list))]
}

// Append implements Body.
func (x *Locks) Append(b []byte) []byte {
	return codec.AppendList(codec.AppendNumbers(b, x.Total), x.List, func(b []byte, l *Lock) []byte {
		return codec.AppendHolder(codec.AppendNumbers(b, uint64(l.Range), uint64(l.Kind)), &l.Holder)
	})
}

// Decode implements Body.
func (x *Locks) Decode(b []byte) error {
	d := codec.NewReader(b)
	x.Total = d.Uvarint()
	x.List = codec.List(&d, 38, func(d *codec.Reader, l *Lock) {
		l.Range, l.Kind = base.RangeID(d.Uvarint()), LockKind(d.Uvarint())
		d.Holder(&l.Holder)
	})
	return d.End("Locks")
}

// PartsRequest asks a node what the ranges that it orders know of parts of transactions. Unlike a
// Probe that a range applies, it changes nothing.
type PartsRequest struct{ Parts []twophase.Probe }

// Append implements Body.
func (x *PartsRequest) Append(b []byte) []byte {
	return codec.AppendList(b, x.Parts, func(b []byte, p *twophase.Probe) []byte {
		return codec.AppendBytes(codec.AppendAttempt(b, p.Attempt), p.Anchor)
	})
}

// Decode implements Body.
func (x *PartsRequest) Decode(b []byte) error {
	d := codec.NewReader(b)
	x.Parts = codec.List(&d, 17, func(d *codec.Reader, p *twophase.Probe) {
		p.Attempt, p.Anchor = d.Attempt(), d.Bytes()
	})
	return d.End("PartAsk")
}

// Parts answers a PartsRequest, one for each.
type Parts struct{ List []Part }

// Part is what a range knows of a part of a transaction.
type Part struct {
	Range base.RangeID   // 0: the node orders no range with the anchor
	State twophase.State // 0: the range knows nothing
	Parts []twophase.Part
}

// Append implements Body.
func (x *Parts) Append(b []byte) []byte {
	return codec.AppendList(b, x.List, func(b []byte, p *Part) []byte {
		return twophase.AppendParts(codec.AppendNumbers(b, uint64(p.Range), uint64(p.State)), p.Parts)
	})
}

// Decode implements Body.
func (x *Parts) Decode(b []byte) error {
	d := codec.NewReader(b)
	x.List = codec.List(&d, 3, func(d *codec.Reader, p *Part) {
		p.Range, p.State, p.Parts = base.RangeID(d.Uvarint()), twophase.State(d.Uvarint()), twophase.ReadParts(d)
	})
	return d.End("Parts")
}
