package wire

import (
	"encoding/binary"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

func appendStatus(b []byte, s *timeline.GroupStatus) []byte {
	g := &s.Group
	b = append(codec.AppendNumbers(b, uint64(s.Partition), uint64(g.Group)), byte(g.Start))
	b = codec.AppendPosition(binary.AppendUvarint(b, g.Generation), g.Cursor)
	b = codec.AppendNumbers(b, uint64(g.Acked), uint64(g.Retrying), g.Dead, g.NextDead, g.DeadBytes, g.Dropped)
	b = binary.AppendUvarint(timeline.AppendPolicy(b, &g.Policy), s.Lag)
	return binary.AppendVarint(codec.AppendBool(b, s.More), s.OldestMS)
}

func readStatus(d *codec.Reader, s *timeline.GroupStatus) {
	g := &s.Group
	s.Partition, g.Group, g.Start = base.Partition(d.Uint32()), base.GroupID(d.Uvarint()), timeline.StartRule(d.Byte())
	g.Generation, g.Cursor = d.Uvarint(), d.Position()
	g.Acked, g.Retrying, g.Dead, g.NextDead = d.Uint32(), d.Uint32(), d.Uvarint(), d.Uvarint()
	g.DeadBytes, g.Dropped = d.Uvarint(), d.Uvarint()
	g.Policy, s.Lag, s.More, s.OldestMS = timeline.ReadPolicy(d), d.Uvarint(), d.Bool(), d.Varint()
}

func appendDeadLetter(b []byte, l *timeline.DeadLetter) []byte {
	b = append(codec.AppendNumbers(b, l.Number, uint64(l.Deliveries), uint64(l.Failures)), byte(l.Reason))
	return appendEvent(codec.AppendBytes(binary.AppendVarint(b, l.DiedMS), l.Error), &l.Event)
}

func readDeadLetter(d *codec.Reader, l *timeline.DeadLetter) {
	l.Number, l.Deliveries, l.Failures, l.Reason = d.Uvarint(), d.Uint32(), d.Uint32(), timeline.DeadReason(d.Byte())
	l.DiedMS, l.Error = d.Varint(), d.Text()
	decodeEvent(d, &l.Event)
}
