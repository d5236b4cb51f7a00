package wire

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
)

// Reservation asks a range's leader to reserve keys for a transaction, which then takes priority
// over other writers of those keys. A request without spans releases the transaction's reservation.
type Reservation struct {
	First, Request base.RequestID // request IDs of the transaction's first and current attempts
	Spans          []base.Span    // sorted and not overlapping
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
	return d.End("Reservation")
}

// Coordinates asks a node whether it is still coordinating the commit of a transaction attempt.
type Coordinates struct{ Attempt base.Attempt }

// Append implements Body.
func (x *Coordinates) Append(b []byte) []byte { return codec.AppendAttempt(b, x.Attempt) }

// Decode implements Body.
func (x *Coordinates) Decode(b []byte) error {
	d := codec.NewReader(b)
	x.Attempt = d.Attempt()
	return d.End("Coordinates")
}
