package wire

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// maxUnpacedLookups is the number of lookups, each of one ID in one partition, above which a search
// counts as a scan.
const maxUnpacedLookups = 256

func appendIDQuery(b []byte, q *timeline.IDQuery) []byte {
	b = codec.AppendList(b, q.IDs, func(b []byte, id *string) []byte { return codec.AppendBytes(b, *id) })
	return codec.AppendBool(appendInts(b, q.Limit), q.OnlyKeyless)
}

func readIDQuery(d *codec.Reader) *timeline.IDQuery {
	q := new(timeline.IDQuery)
	q.IDs = codec.List(d, 1, func(d *codec.Reader, id *string) { *id = d.Text() })
	q.Limit = int(d.Varint())
	q.OnlyKeyless = d.Bool()
	return q
}

func appendIDMatch(b []byte, m *timeline.IDMatch) []byte {
	b = codec.AppendNumbers(appendInts(b, m.Index), uint64(m.Partition), m.KeyDigest)
	return codec.AppendBool(codec.AppendPosition(b, m.Position), m.Cancelled)
}

func readIDMatches(d *codec.Reader) []timeline.IDMatch {
	matches := codec.List(d, 5, func(d *codec.Reader, m *timeline.IDMatch) {
		m.Index = int(d.Varint())
		m.Partition = base.Partition(d.Uint32())
		m.KeyDigest = d.Uvarint()
		m.Position = d.Position()
		m.Cancelled = d.Bool()
	})
	if len(matches) == 0 {
		d.Fail("the optional list of matches must not be empty when present")
	}
	return matches
}
