package wire

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
)

// Reservation asks a range's orderer to let a transaction go first; without spans, it gives back
// what the transaction had.
type Reservation struct {
	First, Request base.RequestID // of the transaction: its first attempt, and the present one
	Spans          []base.Span    // in order, none overlaps another
}

// Append implements Body.
func (x *Reservation) Append(b []byte) []byte {
	return codec.AppendSpans(codec.AppendRequest(codec.AppendRequest(b, x.First), x.Request), x.Spans)
}

// Decode implements Body.
func (x *Reservation) Decode(b []byte) error {
	d := codec.NewReader(b)
	x.First, x.Request = d.Request(), d.Request()
	x.Spans = d.Spans()
	return d.End("Turn")
}

// Coordinates asks a node whether it is alive and still tries to commit an attempt.
type Coordinates struct{ Attempt base.Attempt }

// Append implements Body.
func (x *Coordinates) Append(b []byte) []byte { return codec.AppendAttempt(b, x.Attempt) }

// Decode implements Body.
func (x *Coordinates) Decode(b []byte) error {
	d := codec.NewReader(b)
	x.Attempt = d.Attempt()
	return d.End("Coordinates")
}
