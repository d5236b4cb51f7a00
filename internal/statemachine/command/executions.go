package command

import (
	"slices"

	"github.com/almanacdb/almanac/internal/core/codec"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// From timeline.AttemptsLevel, a command that ends deliveries can end with their
// timeline.Executions.

// EndsDeliveries reports whether commands of this kind can ack or fail deliveries.
func (k Kind) EndsDeliveries() bool {
	return k == KindSettle || k == KindSettleSparing || k == KindSnooze || k == KindRecords || k == KindPrewrite
}

// minExecutionBytes is the size of an encoded execution whose fields are all unknown.
const minExecutionBytes = 3

func settleHasExecutions(s *timeline.Settle) bool {
	return slices.ContainsFunc(s.Batches, func(b timeline.SettleBatch) bool { return len(b.Executions) > 0 })
}

func appendSettleExecutions(b []byte, s *timeline.Settle) []byte {
	for i := range s.Batches {
		b = codec.AppendList(b, s.Batches[i].Executions, timeline.AppendExecution)
	}
	return b
}

func readSettleExecutions(d *codec.Reader, s *timeline.Settle) {
	for i := range s.Batches {
		batch := &s.Batches[i]
		batch.Executions = codec.List(d, minExecutionBytes, timeline.ReadExecution)
		if len(batch.Executions) != 0 && len(batch.Executions) != batch.Len() {
			d.Fail("a batch has %d executions for %d deliveries", len(batch.Executions), batch.Len())
		}
	}
	if !settleHasExecutions(s) {
		d.Fail("the optional list of executions must not be empty when present")
	}
}

func writesHaveExecutions(writes []timeline.RecordWrite) bool {
	for i := range writes {
		if writes[i].Execution != (timeline.Execution{}) {
			return true
		}
	}
	return false
}

func appendWriteExecutions(b []byte, writes []timeline.RecordWrite) []byte {
	for i := range writes {
		b = timeline.AppendExecution(b, &writes[i].Execution)
	}
	return b
}

// AddExecutions returns the envelope of some writes with the executions that `add` sets. It appends
// them, because encoding each finish again would cost more than storing its attempt.
func AddExecutions(env []byte, c *timeline.WriteRecords, add func(*timeline.RecordWrite)) []byte {
	if writesHaveExecutions(c.Writes) { // The leader has held the proposal, and sees it again.
		return env
	}
	for i := range c.Writes {
		add(&c.Writes[i])
	}
	if !writesHaveExecutions(c.Writes) {
		return env
	}
	const typicalBytes = 32
	return appendWriteExecutions(slices.Grow(slices.Clip(env), typicalBytes*len(c.Writes)), c.Writes)
}

func readWriteExecutions(d *codec.Reader, writes []timeline.RecordWrite) {
	for i := range writes {
		timeline.ReadExecution(d, &writes[i].Execution)
	}
	if !writesHaveExecutions(writes) {
		d.Fail("the optional list of executions must not be empty when present")
	}
}
