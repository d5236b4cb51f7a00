package wire

import (
	"encoding/binary"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
)

// PushOutageRequest asks a node whether the push target of a consumer group is unavailable.
type PushOutageRequest struct {
	Topic base.TopicID
	Group base.GroupID
}

// Append implements Body.
func (x *PushOutageRequest) Append(b []byte) []byte {
	return codec.AppendNumbers(b, uint64(x.Topic), uint64(x.Group))
}

// Decode implements Body.
func (x *PushOutageRequest) Decode(b []byte) error {
	d := codec.NewReader(b)
	x.Topic, x.Group = base.TopicID(d.Uvarint()), base.GroupID(d.Uvarint())
	return d.End("PushOutageRequest")
}

// PushOutage is the response to a PushOutageRequest. It is zero if no event is waiting for the
// target.
type PushOutage struct {
	SinceMS int64  // when the oldest waiting event first found the target unavailable
	Cause   string // the result of that event's last attempt
}

// Append implements Body.
func (x *PushOutage) Append(b []byte) []byte {
	return codec.AppendBytes(binary.AppendVarint(b, x.SinceMS), x.Cause)
}

// Decode implements Body.
func (x *PushOutage) Decode(b []byte) error {
	d := codec.NewReader(b)
	x.SinceMS, x.Cause = d.Varint(), d.Text()
	return d.End("PushOutage")
}
