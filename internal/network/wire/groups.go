package wire

import (
	"encoding/binary"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// blockedFlag is added to the start rule of a group that has blocked keys, and to the reason of a
// dead letter that blocks one. Neither exists while some node does not know the flag.
const blockedFlag = 0x80

func appendStatus(b []byte, s *timeline.GroupStatus) []byte {
	g := &s.Group
	b = codec.AppendNumbers(b, uint64(s.Partition), uint64(g.Group))
	b = append(b, byte(g.Start)|codec.Flag(blockedFlag, g.BlockedKeys > 0))
	if g.BlockedKeys > 0 {
		b = binary.AppendUvarint(b, g.BlockedKeys)
	}
	b = codec.AppendPosition(binary.AppendUvarint(b, g.Generation), g.Cursor)
	b = codec.AppendNumbers(b, uint64(g.Acked), uint64(g.Retrying), g.Dead, g.NextDead, g.DeadBytes, g.Dropped)
	b = binary.AppendUvarint(timeline.AppendPolicy(b, &g.Policy), s.Lag)
	return binary.AppendVarint(codec.AppendBool(b, s.More), s.OldestMS)
}

func readStatus(d *codec.Reader, s *timeline.GroupStatus) {
	g := &s.Group
	s.Partition = base.Partition(d.Uint32())
	g.Group = base.GroupID(d.Uvarint())
	start := d.Byte()
	g.Start = timeline.StartRule(start &^ blockedFlag)
	if start&blockedFlag != 0 {
		g.BlockedKeys = d.Uvarint()
		if g.BlockedKeys == 0 {
			d.Fail("the optional number of blocked keys must not be 0")
		}
	}
	g.Generation, g.Cursor = d.Uvarint(), d.Position()
	g.Acked, g.Retrying, g.Dead, g.NextDead = d.Uint32(), d.Uint32(), d.Uvarint(), d.Uvarint()
	g.DeadBytes, g.Dropped = d.Uvarint(), d.Uvarint()
	g.Policy, s.Lag, s.More, s.OldestMS = timeline.ReadPolicy(d), d.Uvarint(), d.Bool(), d.Varint()
}

func appendDeadLetter(b []byte, l *timeline.DeadLetter) []byte {
	b = codec.AppendNumbers(b, l.Number, uint64(l.Deliveries), uint64(l.Failures))
	b = append(b, byte(l.Reason)|codec.Flag(blockedFlag, l.BlocksKey))
	return appendEvent(codec.AppendBytes(binary.AppendVarint(b, l.DiedMS), l.Error), &l.Event)
}

func readDeadLetter(d *codec.Reader, l *timeline.DeadLetter) {
	l.Number = d.Uvarint()
	l.Deliveries = d.Uint32()
	l.Failures = d.Uint32()
	reason := d.Byte()
	l.Reason = timeline.DeadReason(reason &^ blockedFlag)
	l.BlocksKey = reason&blockedFlag != 0
	l.DiedMS, l.Error = d.Varint(), d.Text()
	decodeEvent(d, &l.Event)
}
