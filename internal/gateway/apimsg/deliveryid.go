package apimsg

import (
	"encoding/base64"
	"encoding/binary"
	"hash/crc32"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
)

// DeliveryID identifies one delivery of an event. It holds everything that is needed to ack or nack
// the delivery, so any node can accept the ack or nack.
type DeliveryID struct {
	Partition  base.PartitionID
	Group      base.GroupID
	Generation uint64
	Attempt    uint32
	Position   base.Position
	Member     uint64 // ID of the member that polled the event; 0 if leaders do not know it
}

// IDOf returns the ID of a delivery to the given group.
func IDOf(d *wire.Delivery, to base.GroupID) DeliveryID {
	return DeliveryID{d.Partition, to, d.Generation, d.Attempt, d.Event.Position, 0}
}

// String encodes the ID as the opaque, checksummed string that clients see.
func (d DeliveryID) String() string {
	b := codec.AppendNumbers(nil, uint64(d.Partition.Topic), uint64(d.Partition.Partition), uint64(d.Group),
		d.Generation, uint64(d.Attempt))
	if b = codec.AppendPosition(b, d.Position); d.Member != 0 {
		b = binary.AppendUvarint(b, d.Member)
	}
	return base64.RawURLEncoding.EncodeToString(binary.BigEndian.AppendUint32(b, crc32.ChecksumIEEE(b)))
}

// maxDeliveryID is above the length of any ID that String returns.
const maxDeliveryID = 128

// ParseDeliveryID is the inverse of DeliveryID.String.
func ParseDeliveryID(text string) (d DeliveryID, err error) {
	b, err := base64.RawURLEncoding.Strict().DecodeString(text)
	// The decoder skips line breaks, so an ID could otherwise have any length.
	if n := len(b) - 4; err == nil && n > 0 && len(text) <= maxDeliveryID &&
		crc32.ChecksumIEEE(b[:n]) == binary.BigEndian.Uint32(b[n:]) {
		r := codec.NewReader(b[:n])
		d.Partition = base.PartitionID{Topic: base.TopicID(r.Uvarint()), Partition: base.Partition(r.Uint32())}
		d.Group, d.Generation, d.Attempt, d.Position = base.GroupID(r.Uvarint()), r.Uvarint(), r.Uint32(), r.Position()
		if r.Len() > 0 {
			if d.Member = r.Uvarint(); d.Member == 0 {
				r.Fail("the optional field must not be 0")
			}
		}
		if r.End("a delivery ID") == nil && d.Attempt != 0 {
			return d, nil
		}
	}
	return d, fault.New(fault.Invalid, "%.100q is not a valid delivery ID",
		text).WithRemedy("send the ID that came with the event, unchanged")
}
