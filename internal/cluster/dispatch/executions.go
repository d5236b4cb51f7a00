package dispatch

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// Only the leader knows when a delivery began, and which worker has it. It adds that
// timeline.Execution to the command that ends the delivery, so that the job's record gets it
// without a further entry.

// execution returns the zero value if del is nil.
func (del *delivery) execution() timeline.Execution {
	if del == nil {
		return timeline.Execution{}
	}
	if del.sinceUnknown {
		return timeline.Execution{Worker: del.member}
	}
	return timeline.Execution{StartedMS: del.sinceMS, Worker: del.member}
}

// answer names the delivery that an ack, a failure or a write ends.
type answer struct {
	pos        base.Position
	generation uint64
	attempt    uint32 // 0 if the member has not named one
	member     uint64 // likewise
}

// executionOf returns the zero value unless an answer belongs to the event's latest delivery. l may
// be nil.
func (l *partitionDispatcher) executionOf(a answer) timeline.Execution {
	if l == nil {
		return timeline.Execution{}
	}
	it := l.items[a.pos]
	if it == nil || it.flight == nil || it.generation() != a.generation {
		return timeline.Execution{}
	}
	otherMember := a.member != 0 && a.member != it.flight.session.member.ID
	if otherMember || max(a.attempt, 1) != it.deliveries {
		return timeline.Execution{}
	}
	return it.flight.execution()
}

// ackNeedsExecution reports whether a plain ack may end an attempt that a record keeps. l may be
// nil.
func (l *partitionDispatcher) ackNeedsExecution(pos base.Position) bool {
	if l == nil || l.group.HasWrittenRecords() {
		return true
	}
	if l.group.Retrying == 0 && len(l.cancelledRuns) == 0 {
		return false
	}
	it := l.items[pos]
	return it == nil || it.listed() || it.cancelled
}

// AddExecutions sets the Executions of a batch, and reports whether it did. It leaves out the plain
// acks of events without a record, which are most of all.
func (d *Dispatcher) AddExecutions(nowMS int64, b *timeline.SettleBatch) (added bool) {
	l := d.partitionFor(b.Partition, b.Group)
	set := func(i int, execution timeline.Execution) {
		if !added {
			b.Executions = make([]timeline.Execution, b.Len())
			added = true
		}
		b.Executions[i] = execution
	}
	for i, pos := range b.Acks {
		if l.ackNeedsExecution(pos) {
			execution := l.executionOf(answer{pos: pos, generation: b.Generation, attempt: b.Attempt(i)})
			execution.EndedMS = nowMS
			set(i, execution)
		}
	}
	for i, f := range b.Failures {
		if f.Kind != timeline.FailureUntaken {
			set(len(b.Acks)+i, l.executionOf(answer{f.Position, b.Generation, f.Attempt, f.Member}))
		}
	}
	return added
}

// AddExecution sets the Execution of a write that ends its delivery.
func (d *Dispatcher) AddExecution(w *timeline.RecordWrite) {
	if w.EndsDelivery() {
		l := d.partitionFor(w.Partition, w.Group)
		w.Execution = l.executionOf(answer{w.Event.Position, w.Generation, w.Attempt, w.Member})
	}
}

// RecordRetry queues the assignment of a retried delivery that a transaction is about to ack, and
// reports whether it did. An intent has no room for an Execution, so the commit reads the
// assignment.
func (d *Dispatcher) RecordRetry(p base.PartitionID, ack *timeline.Ack) (queued bool) {
	l := d.partitionFor(p, ack.Group)
	if l == nil {
		return false
	}
	it := l.items[ack.Position]
	if it == nil || it.flight == nil || !it.listed() {
		return false
	}
	d.record(it)
	return true
}
