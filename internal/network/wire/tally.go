package wire

import (
	"encoding/binary"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

func appendTallyQuery(b []byte, q *timeline.TallyQuery) []byte {
	b = binary.AppendUvarint(b, uint64(q.Group))
	b = binary.AppendVarint(b, q.NowMS)
	b = appendTallyMark(b, &q.From)
	b = appendInts(b, q.Bytes)
	b = codec.AppendBool(b, q.OnlyTotals)
	return codec.AppendList(b, q.Running, func(b []byte, j *timeline.TallyJob) []byte {
		return codec.AppendPosition(binary.AppendUvarint(b, uint64(j.Partition)), j.Position)
	})
}

func readTallyQuery(d *codec.Reader) *timeline.TallyQuery {
	q := &timeline.TallyQuery{Group: base.GroupID(d.Uvarint()), NowMS: d.Varint(), From: readTallyMark(d)}
	q.Bytes = int(d.Varint())
	q.OnlyTotals = d.Bool()
	q.Running = codec.List(d, 3, func(d *codec.Reader, j *timeline.TallyJob) {
		j.Partition = base.Partition(d.Uint32())
		j.Position = d.Position()
	})
	return q
}

func appendTallyPage(b []byte, p *timeline.TallyPage) []byte {
	b = codec.AppendNumbers(b, p.Pending, p.Ready, p.Dead, p.Retrying, p.Elapsed)
	b = binary.AppendVarint(b, p.ReadyMS)
	b = binary.AppendUvarint(b, p.Running)
	return appendTallyMark(b, &p.Next)
}

func readTallyPage(d *codec.Reader) *timeline.TallyPage {
	counts := timeline.Tally{
		Pending: d.Uvarint(), Ready: d.Uvarint(), Dead: d.Uvarint(), Retrying: d.Uvarint(), Elapsed: d.Uvarint(),
		ReadyMS: d.Varint(),
	}
	return &timeline.TallyPage{Tally: counts, Running: d.Uvarint(), Next: readTallyMark(d)}
}

func appendTallyMark(b []byte, m *timeline.TallyMark) []byte {
	b = binary.AppendUvarint(b, uint64(m.Partition))
	b = binary.AppendVarint(b, m.Retry.NotBeforeMS)
	b = codec.AppendPosition(b, m.Retry.Position)
	return codec.AppendPosition(b, m.Event)
}

func readTallyMark(d *codec.Reader) timeline.TallyMark {
	return timeline.TallyMark{
		Partition: base.Partition(d.Uint32()),
		Retry:     timeline.RetryTurn{NotBeforeMS: d.Varint(), Position: d.Position()},
		Event:     d.Position(),
	}
}
