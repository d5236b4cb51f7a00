package wire

import (
	"encoding/binary"
	"time"

	"github.com/almanacdb/almanac/internal/core/codec"
)

// SeriesStep is the time from one point of a Series to the next.
const SeriesStep = 10 * time.Second

// Stats answer MethodStats: what a node does, and how far groups are in the ranges that it leads.
type Stats struct {
	Step   int64 // number of the last step in the series, counted since 1970 in oracle time
	Series []Series
	Groups []GroupLag // those with the most lag; the last one, without a name, sums up all others
}

// Series has the newest points of a metric, the oldest first.
type Series struct {
	Metric string
	Worst  bool // a point is the longest time, in ms; else it is a number of things
	Points []uint64
}

// GroupLag is what a group still has to do in the ranges that a node leads.
type GroupLag struct {
	Topic, Group        string
	Lag, Retrying, Dead uint64
	OldestMS            int64 // due time of the first event that is not settled; 0 if there is none
}

// Append implements Body.
func (x *Stats) Append(b []byte) []byte {
	b = codec.AppendList(binary.AppendVarint(b, x.Step), x.Series, func(b []byte, s *Series) []byte {
		b = codec.AppendBool(codec.AppendBytes(b, s.Metric), s.Worst)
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
		s.Metric, s.Worst = d.Text(), d.Bool()
		s.Points = codec.List(d, 1, func(d *codec.Reader, p *uint64) { *p = d.Uvarint() })
	})
	x.Groups = codec.List(&d, 6, func(d *codec.Reader, g *GroupLag) {
		g.Topic, g.Group, g.Lag, g.Retrying, g.Dead, g.OldestMS = d.Text(), d.Text(), d.Uvarint(), d.Uvarint(),
			d.Uvarint(), d.Varint()
	})
	return d.End("Figures")
}

// Problems answer MethodProblems: what a node finds wrong with itself, as sentences.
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

// GroupHourRequest names a group of a topic, or all of them if Group is empty.
type GroupHourRequest struct{ Topic, Group string }

// GroupHour answers it with the last hour of the group at one node.
type GroupHour struct {
	Minute  int64         // number of the last minute, counted since 1970 in oracle time
	Minutes []GroupMinute // the oldest first; none if the node does not remember the group
}

// GroupMinute is what clients of a node did in a group within a minute, and what the ranges that it
// leads still had to do at the end.
type GroupMinute struct {
	Delivered, Acked uint32
	Lag              uint32
	LateMS           uint32 // of the latest first delivery
}

// Append implements Body.
func (x *GroupHourRequest) Append(b []byte) []byte {
	return codec.AppendBytes(codec.AppendBytes(b, x.Topic), x.Group)
}

// Decode implements Body.
func (x *GroupHourRequest) Decode(b []byte) error {
	d := codec.NewReader(b)
	x.Topic, x.Group = d.Text(), d.Text()
	return d.End("GroupAsk")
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
