package command

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// Effects collects the changes that applied commands made to events. The range's leader acts on
// them, for example by dispatching events or setting a timer. Apply appends the effects of each
// command, unless it rejects the command.
type Effects struct {
	Published []NewEvents
	Groups    []GroupChange
	Cancelled []timeline.CancelResults
	Swept     []timeline.Swept
	// Released lists the partitions in which blocked deliveries may now be unblocked. There are two
	// causes:
	//   - A transaction on the partition has finished.
	//   - An event has stopped waiting for its delivery condition (guard) to be evaluated.
	Released  []base.PartitionID
	OverQuota int // number of events rejected because of a quota
	// Committed and CommittedBytes are the number and total size of the events that committed
	// transactions have published. These events count against the topic's rate limit when the
	// transaction commits.
	Committed, CommittedBytes int
	// Acked counts the events that consumer groups have acked. Failed counts the events that failed
	// and will be retried. Dead counts the events that were moved to the dead-letter queue.
	Acked, Failed, Dead int
	Expired             int // events that could not start in time
	Schedules           []ScheduleChange
	// Runs, SkippedRuns and OverlappingRuns count the runs of schedules, as timeline.Planned does.
	// DeferredPlans counts the schedules that could not be planned because of a lock.
	Runs, SkippedRuns, OverlappingRuns uint64
	DeferredPlans                      int
	// GroupsChanged is set if a consumer group was created, altered, reset or deleted.
	GroupsChanged bool
	// Recorded lists the partitions in which the records of jobs may have changed.
	Recorded []base.PartitionID
	// Unblocked lists the ordering keys that dead letters no longer block.
	Unblocked []timeline.GroupKey
}

// ScheduleChange reports that a command has tried to change a schedule of a partition.
type ScheduleChange struct {
	Partition base.PartitionID
	PlannedMS int64 // the schedule needs a Plan from this time on; 0 if the change calls for none
}

// GroupChange describes changes to the delivery state of a consumer group in one partition.
type GroupChange struct {
	Partition base.PartitionID
	Group     base.GroupID
	Settled   []base.Position // events that are now acked or dead-lettered, by this command or an earlier one
	Retrying  []base.Position // events whose entry in the retry list was added or updated
	Ignored   []Answer        // acks and failures that came too late, for example after a cancel
	// Gone is set if retention has deleted events that the group had not processed yet. It is the
	// position up to which events were deleted.
	Gone base.Position
}

// Answer identifies the delivery that an ack or a failure refers to.
type Answer struct {
	Position base.Position
	Attempt  uint32 // 0 if the member has not named one
	Round    uint16 // see timeline.Retry
}

// NewEvents reports that events were added to a partition.
type NewEvents struct {
	Partition base.PartitionID
	Due       bool  // some new events are already due
	PendingMS int64 // earliest due time of the new events that are not yet due; 0 if all are due
	Guarded   bool  // some new events have guards (delivery conditions on keys)
}

func (n *NewEvents) add(dueMS, clockMS int64) {
	if dueMS <= clockMS {
		n.Due = true
	} else if n.PendingMS == 0 || dueMS < n.PendingMS {
		n.PendingMS = dueMS
	}
}

// Reset clears all effects, and keeps the allocated memory for reuse.
func (fx *Effects) Reset() {
	clear(fx.Published)
	clear(fx.Groups)
	clear(fx.Cancelled)
	clear(fx.Swept)
	fx.OverQuota, fx.Acked, fx.Failed, fx.Dead, fx.Committed, fx.CommittedBytes = 0, 0, 0, 0, 0, 0
	fx.Expired = 0
	fx.Published, fx.Groups, fx.Cancelled, fx.Swept = fx.Published[:0], fx.Groups[:0], fx.Cancelled[:0], fx.Swept[:0]
	fx.Released, fx.Schedules = fx.Released[:0], fx.Schedules[:0]
	fx.Recorded = fx.Recorded[:0]
	fx.Unblocked = fx.Unblocked[:0]
	fx.Runs, fx.SkippedRuns, fx.DeferredPlans, fx.GroupsChanged = 0, 0, 0, false
	fx.OverlappingRuns = 0
}

// unblocked returns the address of fx.Unblocked, or nil on a replica that collects no effects.
func (fx *Effects) unblocked() *[]timeline.GroupKey {
	if fx == nil {
		return nil
	}
	return &fx.Unblocked
}

func (fx *Effects) planned(p *timeline.Planned, clockMS int64) {
	for i, run := range p.Published {
		if i == 0 || run.Partition != p.Published[i-1].Partition {
			fx.Published = append(fx.Published, NewEvents{Partition: run.Partition})
		}
		fx.Published[len(fx.Published)-1].add(run.DueMS, clockMS)
	}
	fx.Runs, fx.SkippedRuns = fx.Runs+uint64(len(p.Published)), fx.SkippedRuns+p.Skipped
	fx.OverlappingRuns += p.Overlapping
	fx.DeferredPlans += p.Deferred
}

// ended records how transactions that have just committed or aborted affect events.
func (fx *Effects) ended(list []timeline.Ended, clockMS int64) {
	for i := range list {
		e := &list[i]
		fx.Released = append(fx.Released, e.Partition)
		fx.Committed, fx.CommittedBytes = fx.Committed+e.New, fx.CommittedBytes+e.Bytes
		fx.recordsWritten(&e.Records)
		fx.Recorded = append(fx.Recorded, e.Partition)
		if len(e.Cancelled) > 0 {
			fx.Cancelled = append(fx.Cancelled, timeline.CancelResults{Partition: e.Partition, Changes: e.Cancelled})
		}
		if len(e.Placed) > 0 {
			events := NewEvents{Partition: e.Partition, Guarded: e.Guarded}
			for _, pos := range e.Placed {
				events.add(pos.DueMS, clockMS)
			}
			fx.Published = append(fx.Published, events)
		}
		for _, b := range e.Acked {
			fx.Acked += len(b.Acks)
			fx.Groups = append(fx.Groups, GroupChange{Partition: e.Partition, Group: b.Group, Settled: b.Acks})
		}
	}
}

func (fx *Effects) recordsWritten(e *timeline.RecordEffects) {
	fx.settled(&e.Settle, e.Outcomes)
	fx.retrying(e.Retries)
	fx.Cancelled = append(fx.Cancelled, e.Cancelled...)
	fx.Acked -= len(e.Cancelled) // A cancelled workflow is not a success.
}

func (fx *Effects) retrying(jobs []timeline.JobAt) {
	for _, job := range jobs {
		fx.Groups = append(fx.Groups,
			GroupChange{Partition: job.Partition, Group: job.Group, Retrying: []base.Position{job.Position}})
	}
}

func (fx *Effects) swept(list []timeline.Swept) {
	fx.Swept = append(fx.Swept, list...)
	for i := range list {
		fx.retrying(list[i].SetAside)
		for _, g := range list[i].Overtaken {
			fx.Groups = append(fx.Groups, GroupChange{Partition: list[i].Partition, Group: g, Gone: list[i].Floor})
		}
	}
}

func (fx *Effects) published(p *timeline.Publish, responses []timeline.Published, clockMS int64) {
	for i := range p.Batches {
		b := &p.Batches[i]
		events, replaced := NewEvents{Partition: b.Partition}, false
		for j, a := range responses[:len(b.Events)] {
			replaced = replaced || a.Outcome == timeline.OutcomeReplaced
			events.Guarded = events.Guarded || len(b.Events[j].OnlyIf) > 0
			events.add(a.Position.DueMS, clockMS)
			if a.Rejection != nil && a.Rejection.Kind == fault.QuotaExceeded {
				fx.OverQuota++
			}
		}
		responses = responses[len(b.Events):]
		// This publish may have replaced a due event that was blocking the delivery of later
		// events. An event blocks them while it waits for its delivery condition (guard) to be
		// evaluated. Mark the partition as released, so that delivery can continue.
		if fx.Published = append(fx.Published, events); replaced {
			fx.Released = append(fx.Released, b.Partition)
		}
	}
}

// settled records the effects of a Settle command, which acks and nacks events. To avoid an
// allocation, it reuses the command's Acks slices. It overwrites them with the positions of the
// events that are now acked or dead-lettered.
func (fx *Effects) settled(s *timeline.Settle, outcomes []timeline.Outcome) {
	for i := range s.Batches {
		b := &s.Batches[i]
		change := GroupChange{Partition: b.Partition, Group: b.Group, Settled: b.Acks[:0]}
		round := timeline.RoundOf(b.Generation)
		for j, pos := range b.Acks {
			if o := outcomes[j]; o == timeline.Done || o == timeline.Already || o == timeline.Dead {
				change.Settled = append(change.Settled, pos)
				if o == timeline.Done {
					fx.Acked++
				} else {
					change.Ignored = append(change.Ignored, Answer{pos, b.Attempt(j), round})
				}
			}
		}
		for j := range b.Failures {
			switch outcomes[len(b.Acks)+j] {
			case timeline.Dead:
				fx.Dead++
				change.Settled = append(change.Settled, b.Failures[j].Position)
			case timeline.TooLate:
				fx.Expired++
				change.Settled = append(change.Settled, b.Failures[j].Position)
			case timeline.Superseded:
				change.Settled = append(change.Settled, b.Failures[j].Position)
			case timeline.Already:
				if f := &b.Failures[j]; f.Kind != timeline.FailureAside {
					change.Ignored = append(change.Ignored, Answer{f.Position, f.Attempt, round})
				}
			case timeline.Retrying:
				if k := b.Failures[j].Kind; k == timeline.FailureNack || k == timeline.FailureGiveUp ||
					k == timeline.FailureOverdue {
					fx.Failed++
				}
				change.Retrying = append(change.Retrying, b.Failures[j].Position)
			}
		}
		outcomes = outcomes[b.Len():]
		if len(change.Settled)+len(change.Retrying)+len(change.Ignored) > 0 {
			fx.Groups = append(fx.Groups, change)
		}
	}
}
