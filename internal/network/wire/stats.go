package wire

import (
	"encoding/binary"
	"time"

	"github.com/almanacdb/almanac/internal/core/codec"
)

// SeriesStep is the interval between two points of a Series.
const SeriesStep = 10 * time.Second

// Stats is the response to MethodStats. It holds a node's recent metrics, and the lag of the
// consumer groups in the ranges that the node leads.
type Stats struct {
	Step   int64 // time of the last points, in SeriesStep intervals since 1970 (by the oracle)
	Series []Series
	Groups []GroupLag // the most lagging groups, then one unnamed entry for all other groups
}

// Series holds the most recent points of a metric, the oldest first.
type Series struct {
	Metric string
	IsMax  bool // each point is a maximum duration in ms, rather than a count
	Points []uint64
}

// GroupLag is the backlog of a consumer group in the ranges that a node leads.
type GroupLag struct {
	Topic, Group        string
	Lag, Retrying, Dead uint64
	OldestMS            int64 // due time of the first event that is not settled; 0 if there is none
}

// Append implements Body.
func (x *Stats) Append(b []byte) []byte {
	b = codec.AppendList(binary.AppendVarint(b, x.Step), x.Series, func(b []byte, s *Series) []byte {
		b = codec.AppendBool(codec.AppendBytes(b, s.Metric), s.IsMax)
		return codec.AppendList(b, s.Points, func(b []byte, p *uint64) []byte { return binary.AppendUvarint(b, *p) })
	})
	return codec.AppendList(b, x.Groups, func(b []byte, g *GroupLag) []byte {
		b = codec.AppendNumbers(codec.AppendBytes(codec.AppendBytes(b, g.Topic), g.Group), g.Lag, g.Retrying, g.Dead)
		return binary.AppendVarint(b, g.OldestMS)
	})
}

// Decode implements Body.
func (x *Stats) Decode(b []byte) error {
	d := codec.NewReader(b)
	x.Step = d.Varint()
	x.Series = codec.List(&d, 3, func(d *codec.Reader, s *Series) {
		s.Metric, s.IsMax = d.Text(), d.Bool()
		s.Points = codec.List(d, 1, func(d *codec.Reader, p *uint64) { *p = d.Uvarint() })
	})
	x.Groups = codec.List(&d, 6, func(d *codec.Reader, g *GroupLag) {
		g.Topic, g.Group, g.Lag, g.Retrying, g.Dead, g.OldestMS = d.Text(), d.Text(), d.Uvarint(), d.Uvarint(),
			d.Uvarint(), d.Varint()
	})
	return d.End("Stats")
}

// Problems is the response to MethodProblems. It lists the problems that a node has diagnosed in
// itself, one sentence each.
type Problems struct{ Texts []string }

// Append implements Body.
func (x *Problems) Append(b []byte) []byte {
	return codec.AppendList(b, x.Texts, func(b []byte, text *string) []byte { return codec.AppendBytes(b, *text) })
}

// Decode implements Body.
func (x *Problems) Decode(b []byte) error {
	d := codec.NewReader(b)
	x.Texts = codec.List(&d, 1, func(d *codec.Reader, text *string) { *text = d.Text() })
	return d.End("Problems")
}

// GroupHourRequest requests the last hour of statistics for a consumer group, or for all groups of
// the topic if Group is empty.
type GroupHourRequest struct{ Topic, Group string }

// GroupHour is the response to a GroupHourRequest. It holds one node's statistics for the group.
type GroupHour struct {
	Minute  int64         // the minute of the last entry, counted from 1970 by the timestamp oracle
	Minutes []GroupMinute // the oldest first; empty if the node has no statistics for the group
}

// GroupMinute holds a node's statistics for one consumer group during one minute. Delivered counts
// the events that this node delivered to its clients, and Acked counts the events that those
// clients acked. Lag is the group's backlog at the end of the minute, in the ranges that this node
// leads.
type GroupMinute struct {
	Delivered, Acked uint32
	Lag              uint32
	LateMS           uint32 // the longest delay between an event's due time and its first delivery
}

// Append implements Body.
func (x *GroupHourRequest) Append(b []byte) []byte {
	return codec.AppendBytes(codec.AppendBytes(b, x.Topic), x.Group)
}

// Decode implements Body.
func (x *GroupHourRequest) Decode(b []byte) error {
	d := codec.NewReader(b)
	x.Topic, x.Group = d.Text(), d.Text()
	return d.End("GroupHourRequest")
}

// Append implements Body.
func (x *GroupHour) Append(b []byte) []byte {
	return codec.AppendList(binary.AppendVarint(b, x.Minute), x.Minutes, func(b []byte, m *GroupMinute) []byte {
		return codec.AppendNumbers(b, uint64(m.Delivered), uint64(m.Acked), uint64(m.Lag), uint64(m.LateMS))
	})
}

// Decode implements Body.
func (x *GroupHour) Decode(b []byte) error {
	d := codec.NewReader(b)
	x.Minute = d.Varint()
	x.Minutes = codec.List(&d, 4, func(d *codec.Reader, m *GroupMinute) {
		m.Delivered, m.Acked, m.Lag, m.LateMS = d.Uint32(), d.Uint32(), d.Uint32(), d.Uint32()
	})
	return d.End("GroupHour")
}
