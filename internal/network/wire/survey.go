package wire

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/statemachine/allocator"
)

func appendSurvey(b []byte, s *allocator.Survey) []byte {
	b = codec.AppendNumbers(b, uint64(s.Ranges), uint64(s.Touched))
	for _, some := range [...]*allocator.RangeSample{
		&s.Leaderless, &s.UnderReplicated, &s.Replaced, &s.Lost, &s.Waiting, &s.LostChains, &s.Orphaned,
	} {
		b = codec.AppendList(codec.AppendNumbers(b, uint64(some.Count)), some.First, appendRangeID)
	}
	b = codec.AppendList(b, s.LostOn, appendNodeID)
	b = codec.AppendList(b, s.Sums, func(b []byte, sum *allocator.Sum) []byte {
		return codec.AppendNumbers(b, uint64(sum.Keyspace), uint64(sum.Topic), uint64(sum.Ranges), sum.Bytes,
			uint64(sum.Left))
	})
	return codec.AppendBytes(b, s.Next)
}

func readSurvey(d *codec.Reader, s *allocator.Survey) {
	s.Ranges, s.Touched = d.Uint32(), d.Uint32()
	for _, some := range [...]*allocator.RangeSample{
		&s.Leaderless, &s.UnderReplicated, &s.Replaced, &s.Lost, &s.Waiting, &s.LostChains, &s.Orphaned,
	} {
		some.Count, some.First = d.Uint32(), codec.List(d, 1, readRangeID)
	}
	s.LostOn = codec.List(d, 1, readNodeID)
	s.Sums = codec.List(d, 5, func(d *codec.Reader, sum *allocator.Sum) {
		*sum = allocator.Sum{
			Keyspace: base.KeyspaceID(d.Uvarint()),
			Topic:    base.TopicID(d.Uvarint()),
			Ranges:   d.Uint32(),
			Bytes:    d.Uvarint(),
			Left:     d.Uint32(),
		}
	})
	s.Next = d.Bytes()
}
