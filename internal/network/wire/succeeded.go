package wire

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

func appendJobEnd(b []byte, e timeline.JobEnd) []byte {
	b = codec.AppendNumbers(b, uint64(e.MS), uint64(e.Partition))
	return codec.AppendPosition(b, e.Position)
}

func readJobEnd(d *codec.Reader) timeline.JobEnd {
	return timeline.JobEnd{MS: int64(d.Uvarint()), Partition: base.Partition(d.Uint32()), Position: d.Position()}
}

func appendSucceededQuery(b []byte, q *timeline.SucceededQuery) []byte {
	b = codec.AppendNumbers(b, uint64(q.Group))
	return appendInts(appendJobEnd(b, q.Before), q.Limit)
}

func readSucceededQuery(d *codec.Reader) *timeline.SucceededQuery {
	return &timeline.SucceededQuery{Group: base.GroupID(d.Uvarint()), Before: readJobEnd(d), Limit: int(d.Varint())}
}

func appendSucceededPage(b []byte, p *timeline.SucceededPage) []byte {
	b = codec.AppendList(b, p.Jobs, func(b []byte, j *timeline.Succeeded) []byte {
		return appendEvent(appendJobEnd(b, j.End), &j.Event)
	})
	return appendJobEnd(b, p.Next)
}

func readSucceededPage(d *codec.Reader) *timeline.SucceededPage {
	jobs := codec.List(d, 13, func(d *codec.Reader, j *timeline.Succeeded) {
		j.End = readJobEnd(d)
		decodeEvent(d, &j.Event)
	})
	return &timeline.SucceededPage{Jobs: jobs, Next: readJobEnd(d)}
}
