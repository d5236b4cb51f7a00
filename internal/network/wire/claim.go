package wire

import (
	"encoding/binary"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// Member identifies a member of a consumer group across its sessions (E13).
type Member struct {
	ID uint64 // 0 if the gateway does not identify its members
	// Reconnects is the number of streams that the client has opened before. It orders the member's
	// sessions on different gateways.
	Reconnects uint32
	Kind       timeline.MemberKind
}

// Polls reports whether the member is a timeline.PollingMember.
func (m Member) Polls() bool { return m.Kind == timeline.PollingMember }

// Roams reports whether the member is a timeline.RoamingMember.
func (m Member) Roams() bool { return m.Kind == timeline.RoamingMember }

// Claim names a delivery that a member holds.
type Claim struct {
	Partition  base.Partition
	Position   base.Position
	Generation uint64
	Attempt    uint32 // 0 stands for any delivery of the event to this member, in any generation
	// ExtendMS, in an Extend, is the new ack deadline in ms from now. In a SessionOpen, it is
	// Delivery.DeadlineMS if the gateway knows that.
	ExtendMS int64
	// Sequence, in an Extend, orders the extensions of a delivery.
	Sequence uint64
}

// Taker names the client that has taken consecutive deliveries of a session. A stream opens its
// session with a Taker of no deliveries, because an ack can overtake the report of what it took.
type Taker struct {
	Below uint64 // the number that follows the last of these deliveries
	Name  string
}

// Extend asks a range's leader to extend ack deadlines. The leader responds with an Extended once
// the new deadlines are committed.
type Extend struct {
	Topic  base.TopicID
	Group  base.GroupID
	Member Member
	Claims []Claim // at least one
}

// Extended is the response to Extend.
type Extended struct {
	Outcomes []timeline.Outcome // one for each claim
}

// Span returns the smallest span that contains the partitions of all claims.
func (x *Extend) Span() base.Span {
	from, to := x.Claims[0].Partition, x.Claims[0].Partition
	for i := range x.Claims {
		from, to = min(from, x.Claims[i].Partition), max(to, x.Claims[i].Partition)
	}
	return base.Span{
		Start: keys.Partition(base.PartitionID{Topic: x.Topic, Partition: from}),
		End:   base.PointSpan(keys.Partition(base.PartitionID{Topic: x.Topic, Partition: to})).End,
	}
}

// sequenced reports whether any claim has a sequence number.
func (x *Extend) sequenced() bool {
	return slices.ContainsFunc(x.Claims, func(c Claim) bool { return c.Sequence != 0 })
}

// Append implements Body.
func (x *Extend) Append(b []byte) []byte {
	b = codec.AppendNumbers(b, uint64(x.Topic), uint64(x.Group))
	b = appendClaims(appendMember(b, x.Member), x.Claims)
	if x.sequenced() {
		for i := range x.Claims {
			b = binary.AppendUvarint(b, x.Claims[i].Sequence)
		}
	}
	return b
}

// Decode implements Body.
func (x *Extend) Decode(b []byte) error {
	d := codec.NewReader(b)
	x.Topic, x.Group, x.Member = base.TopicID(d.Uvarint()), base.GroupID(d.Uvarint()), decodeMember(&d)
	if x.Claims = decodeClaims(&d); len(x.Claims) == 0 {
		d.Fail("the request names no delivery")
	}
	if d.Len() > 0 {
		for i := range x.Claims {
			x.Claims[i].Sequence = d.Uvarint()
		}
		if !x.sequenced() {
			d.Fail("all sequence numbers are 0")
		}
	}
	return d.End("Extend")
}

// Append implements Body.
func (x *Extended) Append(b []byte) []byte {
	return codec.AppendList(b, x.Outcomes, func(b []byte, o *timeline.Outcome) []byte { return append(b, byte(*o)) })
}

// Decode implements Body.
func (x *Extended) Decode(b []byte) error {
	d := codec.NewReader(b)
	x.Outcomes = codec.List(&d, 1, func(d *codec.Reader, o *timeline.Outcome) { *o = timeline.Outcome(d.Byte()) })
	return d.End("Extended")
}

func appendMember(b []byte, m Member) []byte {
	return append(codec.AppendNumbers(b, m.ID, uint64(m.Reconnects)), byte(m.Kind))
}

func decodeMember(d *codec.Reader) Member {
	return Member{ID: d.Uvarint(), Reconnects: d.Uint32(), Kind: timeline.MemberKind(d.Byte())}
}

func appendClaims(b []byte, list []Claim) []byte {
	return codec.AppendList(b, list, func(b []byte, c *Claim) []byte {
		b = codec.AppendPosition(binary.AppendUvarint(b, uint64(c.Partition)), c.Position)
		return codec.AppendNumbers(b, c.Generation, uint64(c.Attempt), uint64(c.ExtendMS))
	})
}

func decodeClaims(d *codec.Reader) []Claim {
	return codec.List(d, 6, func(d *codec.Reader, c *Claim) {
		c.Partition, c.Position = base.Partition(d.Uint32()), d.Position()
		c.Generation, c.Attempt, c.ExtendMS = d.Uvarint(), d.Uint32(), int64(d.Uvarint())
	})
}
