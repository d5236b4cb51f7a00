package events

import (
	"cmp"
	"context"
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/history"
	"github.com/almanacdb/almanac/internal/network/admission"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

const (
	// MaxListedCalls limits each list of calls in a rewind and in its result.
	MaxListedCalls = 1000
	// maxRewindBatch is small, because each job takes a read and a command of its own.
	maxRewindBatch = 20
)

// These reasons to leave a job alone add to those of package history. They are part of the API.
const (
	leftRunning        = "running"
	leftNoHistory      = "no_history"
	leftHistoryChanged = "history_changed"
	leftHistoryFull    = "history_full"
	leftSharedSignals  = "shared_signals"
)

// leftByStatus has the statuses in which a job cannot be rewound.
var leftByStatus = map[timeline.JobStatus]string{
	timeline.StatusPending:   JobPending.String(),
	timeline.StatusRunning:   leftRunning,
	timeline.StatusSucceeded: JobSucceeded.String(),
	timeline.StatusCancelled: leftCancelled,
	timeline.StatusFinished:  leftGone,
	timeline.StatusUnknown:   leftGone,
}

// leftByOutcome has the outcomes of a rewind that do not mean that its job has ended.
var leftByOutcome = map[timeline.Outcome]string{
	timeline.NotFound:      leftRunning, // The log has no end of the job's first delivery.
	timeline.Duplicate:     leftHistoryChanged,
	timeline.OverLimit:     leftHistoryFull,
	timeline.SignalsShared: leftSharedSignals,
	timeline.Full:          leftListFull,
}

// rewindAll rewinds the jobs one at a time, so that the call holds only one history.
func (b *jobBatch) rewindAll(ctx context.Context) error {
	for _, pos := range b.rewinds {
		ref := Ref{Partition: b.partition.Partition, Ref: timeline.Ref{Position: pos}}
		if err := b.rewindJob(ctx, b.change, ref, &b.result); err != nil {
			return err
		}
	}
	return nil
}

// rewindJob rewinds one job or leaves it alone, and adds that to the result.
func (g *Gateway) rewindJob(ctx context.Context, c *JobChange, ref Ref, result *JobsChanged) error {
	_, release := admission.Checkpoint(ctx)
	defer release()
	job, err := g.readHistory(ctx, c, ref)
	if err != nil {
		return err
	}
	if job.Status == timeline.StatusUnknown && c.Event != nil {
		return fault.New(fault.NotFound, "cannot rewind the job: topic %q has no such event", c.Topic).
			WithRemedy("check the event's message ID and its ordering key")
	}
	plan, refusal := planRewind(&job.JobView, c.Rewind)
	if refusal != nil && refusal.Reason == history.ReasonOpenChildren {
		lost, err := g.areLost(ctx, c.Group, refusal.Children)
		if err != nil {
			return err
		}
		if lost {
			plan, refusal = planRewind(&job.JobView, c.Rewind, refusal.Calls...)
		}
	}
	if refusal != nil {
		result.Left[refusal.Reason]++
		result.LeftCalls[refusal.Reason] = mergeCalls(result.LeftCalls[refusal.Reason], refusal.Calls)
		return nil
	}
	if !c.DryRun {
		outcome, err := g.writeRewind(ctx, job, plan)
		if err != nil {
			return err
		}
		if outcome != timeline.Done {
			result.Left[cmp.Or(leftByOutcome[outcome], leftGone)]++
			return nil
		}
	}
	result.Changed++
	result.Discarded = mergeCalls(result.Discarded, plan.Discarded)
	result.addTimers(plan.Timers, g.store.Timestamps().OracleTime())
	return nil
}

// areLost reports whether all children have ended, and the outcome of one is gone. Their parent can
// then never collect them, so only a rewind can repair it.
func (g *Gateway) areLost(ctx context.Context, group string, calls []*history.Published) (lost bool, err error) {
	for _, children := range calls {
		statuses, err := g.childStatuses(ctx, group, children)
		if fault.KindOf(err) == fault.NotFound {
			return false, nil // A restore may have renamed their queue.
		}
		if err != nil {
			return false, err
		}
		for _, status := range statuses {
			if !status.Ended() {
				return false, nil
			}
			lost = lost || status == timeline.StatusFinished || status == timeline.StatusUnknown
		}
	}
	return lost, nil
}

// childStatuses returns the statuses of a call's children, in any order.
func (g *Gateway) childStatuses(
	ctx context.Context, group string, children *history.Published,
) (statuses []timeline.JobStatus, err error) {
	var unread []Ref
	for i := range children.Hashes {
		unread = append(unread, Ref{Ref: timeline.Ref{MessageID: children.ID(i)}, OrderingKey: children.Key(i)})
	}
	for len(unread) > 0 {
		_, release := admission.Checkpoint(ctx)
		page, err := g.ReadRecords(ctx, &RecordQuery{Topic: children.Queue, Group: group, Events: unread})
		release()
		if err != nil {
			return nil, err
		}
		read := map[string]bool{}
		for _, child := range page.List {
			statuses = append(statuses, child.Status)
			read[unread[child.Index].MessageID] = true
		}
		unread = slices.DeleteFunc(unread, func(ref Ref) bool { return read[ref.MessageID] })
	}
	return statuses, nil
}

// DiscardedTimer is a timer that starts again because of a rewind.
type DiscardedTimer struct {
	Call       string
	DurationMS int64
	EndMS      int64 // if it starts at once
}

// addTimers keeps the longest timer of each call, for up to MaxListedCalls calls.
func (r *JobsChanged) addTimers(timers []history.Began, nowMS int64) {
	for _, b := range timers {
		durationMS := b.Until - b.At
		timer := DiscardedTimer{Call: b.Call, DurationMS: durationMS, EndMS: nowMS + durationMS}
		i := slices.IndexFunc(r.Timers, func(t DiscardedTimer) bool { return t.Call == b.Call })
		switch {
		case i < 0 && len(r.Timers) < MaxListedCalls:
			r.Timers = append(r.Timers, timer)
		case i >= 0 && durationMS > r.Timers[i].DurationMS:
			r.Timers[i] = timer
		}
	}
}

// jobHistory is a job's record, with the IDs under which it was read.
type jobHistory struct {
	Record
	topic base.TopicID
	group base.GroupID
}

func (g *Gateway) readHistory(ctx context.Context, c *JobChange, ref Ref) (job *jobHistory, err error) {
	q := &RecordQuery{Topic: c.Topic, Group: c.Group, Events: []Ref{ref}, Entries: true, Running: true}
	x := newRecordsRead(g, q)
	err = x.onGroup(ctx, func(waiting context.Context) error {
		found, err := x.run(ctx, waiting, x.jobs, recordsBytes)
		if err != nil {
			return err
		}
		if len(found.List) == 0 {
			return fault.New(fault.Unavailable, "cannot read the job's history").WithRemedy("retry shortly")
		}
		job = &jobHistory{Record: found.List[0], topic: x.topic.ID, group: x.group}
		return nil
	})
	return job, err
}

func planRewind(job *timeline.JobView, rewind *history.Rewind, ended ...string) (*history.Plan, *history.Refusal) {
	if reason, left := leftByStatus[job.Status]; left {
		return nil, &history.Refusal{Reason: reason}
	}
	if len(job.Steps) == 0 || job.Steps[0].Name != history.EntryName(0) {
		return nil, &history.Refusal{Reason: leftNoHistory}
	}
	entries := make([][]byte, len(job.Steps))
	for n, step := range job.Steps {
		if step.Name != history.EntryName(n) {
			return nil, &history.Refusal{Reason: history.ReasonInvalid}
		}
		entries[n] = step.Value
	}
	return rewind.Plan(entries, ended...)
}

func (g *Gateway) writeRewind(ctx context.Context, job *jobHistory, plan *history.Plan) (timeline.Outcome, error) {
	w := &RecordWrite{RecordWrite: timeline.RecordWrite{
		Partition: base.PartitionID{Topic: job.topic, Partition: job.Partition}, Group: job.group,
		Action: timeline.ActionRewrite, Event: timeline.Ref{Position: job.Position},
		Rewrite: &timeline.Rewrite{
			Seen: uint32(len(job.Steps)), LastMS: job.Steps[len(job.Steps)-1].AtMS,
			Keep: uint32(plan.Keep), Entries: plan.Entries, Signals: plan.Signals,
		},
	}}
	g.WriteRecords(ctx, []*RecordWrite{w})
	return w.Outcome, w.Err
}

// mergeCalls appends the calls that a list lacks, up to MaxListedCalls.
func mergeCalls(list, calls []string) []string {
	for _, call := range calls {
		if len(list) < MaxListedCalls && !slices.Contains(list, call) {
			list = append(list, call)
		}
	}
	return list
}
