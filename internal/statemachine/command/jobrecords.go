package command

import (
	"slices"

	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

func encodeWriteRecords(c *timeline.WriteRecords) (p parts) {
	for i := range c.Writes {
		p.partition(c.Writes[i].Partition)
	}
	p.body = codec.AppendList(nil, c.Writes, timeline.AppendRecordWrite)
	if writesHaveExecutions(c.Writes) {
		p.body = appendWriteExecutions(p.body, c.Writes)
	}
	return p
}

func decodeWriteRecords(d bodyDecoder) (*timeline.WriteRecords, error) {
	writes := codec.List(&d.Reader, 15, func(r *codec.Reader, w *timeline.RecordWrite) {
		*w = timeline.ReadRecordWrite(r, d.partition())
	})
	if d.Len() > 0 {
		readWriteExecutions(&d.Reader, writes)
	}
	return &timeline.WriteRecords{Writes: writes}, d.finish()
}

func applyWriteRecords(a application, c *timeline.WriteRecords) (Result, error) {
	if !a.Timed {
		return Result{}, fault.New(fault.Invalid,
			"a command that writes the records of jobs must carry the leader's current time")
	}
	outcomes, effects, err := timeline.ApplyWriteRecords(a.eventEnv(), c)
	if err == nil && a.Effects != nil {
		a.Effects.recordsWritten(&effects)
		for i := range c.Writes {
			a.Effects.Recorded = append(a.Effects.Recorded, c.Writes[i].Partition)
		}
	}
	return Result{Outcomes: outcomes}, err
}

func recordsGrow(body any) bool {
	return slices.ContainsFunc(body.(*timeline.WriteRecords).Writes,
		func(w timeline.RecordWrite) bool { return len(w.Value) > 0 || w.Rewrite != nil || w.Start != nil })
}
