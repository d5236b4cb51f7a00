package apimsg

import (
	"encoding/base64"
	"encoding/binary"
	"hash/crc32"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// DeliveryID identifies one delivery of an event. It holds everything that is needed to ack or nack
// the delivery, so any node can accept the ack or nack.
type DeliveryID struct {
	Partition  base.PartitionID
	Group      base.GroupID
	Generation uint64
	Attempt    uint32
	Position   base.Position
	Member     wire.Member // the ID and kind of the holder; zero if leaders do not know it
}

// IDOf returns the ID of a delivery to the given group.
func IDOf(d *wire.Delivery, to base.GroupID) DeliveryID {
	return DeliveryID{d.Partition, to, d.Generation, d.Attempt, d.Event.Position, wire.Member{}}
}

// String encodes the ID as the opaque, checksummed string that clients see.
func (d DeliveryID) String() string {
	const usualBytes = 32
	var text [maxDeliveryID]byte
	return string(d.appendText(text[:0], make([]byte, 0, usualBytes)))
}

// appendText appends the ID's string to `text`. It overwrites the buffer `scratch`.
func (d DeliveryID) appendText(text, scratch []byte) []byte {
	b := codec.AppendNumbers(scratch[:0], uint64(d.Partition.Topic), uint64(d.Partition.Partition), uint64(d.Group),
		d.Generation, uint64(d.Attempt))
	b = codec.AppendPosition(b, d.Position)
	if d.Member.ID != 0 {
		b = binary.AppendUvarint(b, d.Member.ID)
		if !d.Member.Polls() {
			b = append(b, byte(d.Member.Kind))
		}
	}
	return base64.RawURLEncoding.AppendEncode(text, binary.BigEndian.AppendUint32(b, crc32.ChecksumIEEE(b)))
}

// SetDeliveryIDs adds the IDs to the messages that Deliveries has made of a batch.
func SetDeliveryIDs(list []*almanacv1.Delivery, batch []wire.Delivery, group base.GroupID, to wire.Member) {
	var text, scratch [maxDeliveryID]byte
	for i := range list {
		id := IDOf(&batch[i], group)
		id.Member = to
		list[i].Id = string(id.appendText(text[:0], scratch[:]))
	}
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
			d.Member = readHolder(&r)
		}
		if r.End("a delivery ID") == nil && d.Attempt != 0 {
			return d, nil
		}
	}
	return d, fault.New(fault.Invalid, "%.100q is not a valid delivery ID",
		text).WithRemedy("send the ID that came with the event, unchanged")
}

// readHolder reads the optional fields of a delivery ID. A member without a kind polls.
func readHolder(r *codec.Reader) wire.Member {
	m := wire.Member{ID: r.Uvarint(), Kind: timeline.PollingMember}
	if m.ID == 0 {
		r.Fail("the member's ID must not be 0")
	}
	if r.Len() > 0 {
		m.Kind = timeline.MemberKind(r.Byte())
		if m.Kind != timeline.BoundMember && m.Kind != timeline.RoamingMember {
			r.Fail("the member's kind is not that of a stream")
		}
	}
	return m
}
