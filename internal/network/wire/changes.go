package wire

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/statemachine/feed"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
)

// ChangesRequest asks a replica for the changes of a span, up to its closed timestamp (K6).
type ChangesRequest struct {
	Span     base.Span
	From     feed.Position
	MaxBytes uint32 // the reply ends with the change that reaches this size
	WithPrev bool   // include the versions that the changes replaced
	// New marks the first request of a watch, which must not start below the GC threshold. Later
	// requests fail only after a restore, or once garbage collection may have deleted their
	// versions.
	New bool
	// Close makes the replica first raise its closed timestamp to a fresh timestamp.
	Close bool
	// Wait makes the request a long poll: the replica responds once it has a change, or after half
	// of the call's timeout. A replica keeps one long poll per node, and ends the previous one.
	Wait bool
}

// Append implements Body.
func (x *ChangesRequest) Append(b []byte) []byte {
	b = codec.AppendNumbers(appendFeedPosition(codec.AppendSpan(b, x.Span), x.From), uint64(x.MaxBytes))
	for _, flag := range [...]bool{x.WithPrev, x.New, x.Close, x.Wait} {
		b = codec.AppendBool(b, flag)
	}
	return b
}

// Decode implements Body.
func (x *ChangesRequest) Decode(b []byte) error {
	d := codec.NewReader(b)
	x.Span, x.From, x.MaxBytes = d.Span(), readFeedPosition(&d), d.Uint32()
	x.WithPrev, x.New, x.Close, x.Wait = d.Bool(), d.Bool(), d.Bool(), d.Bool()
	return d.End("ChangesRequest")
}

// Changes is the response to a ChangesRequest.
type Changes struct {
	List []feed.Change // ordered by position
	Next feed.Position // List has every change from the requested position up to, but excluding, Next
	// More is set if the reply ends before the closed timestamp. The cause is the size limit, or a
	// large delete whose tombstones are still being written. Only the latter can leave Next at the
	// requested position.
	More bool
	// Oldest is set, and the other fields are not, if the requested changes have been compacted. It
	// is the oldest revision at which a new watch can start.
	Oldest base.Timestamp
}

// Append implements Body.
func (x *Changes) Append(b []byte) []byte {
	b = codec.AppendList(b, x.List, func(b []byte, c *feed.Change) []byte {
		if b = codec.AppendBool(mvcc.AppendKeyValue(b, &c.KeyValue), c.Prev != nil); c.Prev != nil {
			b = mvcc.AppendKeyValue(b, c.Prev)
		}
		return b
	})
	return codec.AppendNumbers(codec.AppendBool(appendFeedPosition(b, x.Next), x.More), uint64(x.Oldest))
}

// Decode implements Body.
func (x *Changes) Decode(b []byte) error {
	d := codec.NewReader(b)
	x.List = codec.List(&d, mvcc.MinKeyValue+1, func(d *codec.Reader, c *feed.Change) {
		if mvcc.ReadKeyValue(d, &c.KeyValue); d.Bool() {
			c.Prev = new(mvcc.KeyValue)
			mvcc.ReadKeyValue(d, c.Prev)
		}
	})
	x.Next, x.More, x.Oldest = readFeedPosition(&d), d.Bool(), base.Timestamp(d.Uvarint())
	return d.End("Changes")
}

func appendFeedPosition(b []byte, p feed.Position) []byte {
	return codec.AppendBytes(codec.AppendNumbers(b, uint64(p.At)), p.Key)
}

func readFeedPosition(d *codec.Reader) feed.Position {
	return feed.Position{At: base.Timestamp(d.Uvarint()), Key: d.Bytes()}
}
