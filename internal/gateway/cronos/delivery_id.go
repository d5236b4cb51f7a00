package cronos

import (
	"encoding/base64"
	"encoding/binary"
	"iter"
	"strings"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/gateway/apimsg"
	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
)

type groupName struct{ topic, group string }

// deliveryID holds all that any node needs to authorize and settle the events of one message.
type deliveryID struct {
	groupName
	first apimsg.DeliveryID
	// The remaining fields require command.CronosLevel.
	member uint64          // see members
	others []base.Position // the further events of a packed message, which differ only in that
}

// String joins the parts with slashes, which none of them can contain.
func (d *deliveryID) String() string {
	if d.member == 0 {
		return d.first.String() + "/" + d.topic + "/" + d.group
	}
	b := binary.AppendUvarint(make([]byte, 0, binary.MaxVarintLen64+2*len(d.others)), d.member)
	last := d.first.Position
	for _, at := range d.others {
		b = binary.AppendVarint(binary.AppendVarint(b, at.DueMS-last.DueMS), int64(at.Seq-last.Seq))
		last = at
	}
	return d.first.String() + "/" + d.topic + "/" + d.group + "/" + base64.RawURLEncoding.EncodeToString(b)
}

// all yields the ID of each event's delivery.
func (d *deliveryID) all() iter.Seq[apimsg.DeliveryID] {
	return func(yield func(apimsg.DeliveryID) bool) {
		id := d.first
		for i := 0; yield(id) && i < len(d.others); i++ {
			id.Position = d.others[i]
		}
	}
}

func parseDeliveryID(text string) (d deliveryID, err error) {
	first, rest, _ := strings.Cut(text, "/")
	d.topic, rest, _ = strings.Cut(rest, "/")
	group, suffix, hasSuffix := strings.Cut(rest, "/")
	d.group = group
	d.first, err = apimsg.ParseDeliveryID(first)
	valid := err == nil && catalogue.CheckName("topic", d.topic) == nil && catalogue.CheckName("group", d.group) == nil
	if !valid || (hasSuffix && !d.addSuffix(suffix)) {
		return deliveryID{}, fault.New(fault.Invalid, "%.100q is not a valid delivery_id", text).
			WithRemedy("send the delivery_id that came with the event, unchanged")
	}
	return d, nil
}

// maxSuffixBytes is above the length of any suffix that String returns.
const maxSuffixBytes = 32 * maxPackedEvents

func (d *deliveryID) addSuffix(text string) (valid bool) {
	// The decoder skips line breaks, so an ID could otherwise have many spellings.
	if len(text) > maxSuffixBytes || strings.ContainsAny(text, "\r\n") {
		return false
	}
	b, err := base64.RawURLEncoding.Strict().DecodeString(text)
	if err != nil {
		return false
	}
	r := codec.NewReader(b)
	d.member = r.Uvarint()
	for at := d.first.Position; r.Len() > 0 && len(d.others) < maxPackedEvents-1; {
		at.DueMS += r.Varint()
		at.Seq += uint64(r.Varint())
		d.others = append(d.others, at)
	}
	return r.End("a delivery ID") == nil && d.member != 0
}
