package wire

import (
	"encoding/binary"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
)

// PushStatusRequest asks a node about its sender for a consumer group that pushes its events.
type PushStatusRequest struct {
	Topic base.TopicID
	Group base.GroupID
}

// Append implements Body.
func (x *PushStatusRequest) Append(b []byte) []byte {
	return codec.AppendNumbers(b, uint64(x.Topic), uint64(x.Group))
}

// Decode implements Body.
func (x *PushStatusRequest) Decode(b []byte) error {
	d := codec.NewReader(b)
	x.Topic, x.Group = base.TopicID(d.Uvarint()), base.GroupID(d.Uvarint())
	return d.End("PushStatusRequest")
}

// PushStatus is the response to a PushStatusRequest. It is zero if the node has no sender for the
// group.
type PushStatus struct {
	Running bool   // the sender may still start requests
	Version uint64 // the version of the group's policy that the sender uses
	SinceMS int64  // since when all requests have found the target unavailable, or 0
	Cause   string // the result of the last of them
}

// Append implements Body.
func (x *PushStatus) Append(b []byte) []byte {
	b = binary.AppendUvarint(codec.AppendBool(b, x.Running), x.Version)
	return codec.AppendBytes(binary.AppendVarint(b, x.SinceMS), x.Cause)
}

// Decode implements Body.
func (x *PushStatus) Decode(b []byte) error {
	d := codec.NewReader(b)
	x.Running, x.Version, x.SinceMS, x.Cause = d.Bool(), d.Uvarint(), d.Varint(), d.Text()
	return d.End("PushStatus")
}
