package command

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// Effects lists the changes by applied commands for the orderer of a range, which follows
// up. Apply adds to it; a refused command has no effects.
type Effects struct {
	Published []NewEvents
	Groups    []GroupChange
	Cancelled []Cancelled
	Swept     []timeline.Swept
	// something may be over that kept events from groups: a transaction, or the wait for a decision
	// about a guard
	Released  []base.PartitionID
	OverQuota int // events that were refused
	// Committed and CommittedBytes are the events that transactions over several ranges published.
	// A topic's rate counts them now.
	Committed, CommittedBytes int
	// Acked, Failed and Dead are how many events groups acked, are to try again after a failure,
	// and gave up.
	Acked, Failed, Dead int
}

// GroupChange says what happened to events of a group in a partition.
type GroupChange struct {
	Partition base.PartitionID
	Group     base.GroupID
	Settled   []base.Position // acked or dead, by this command or an earlier one
	Retrying  []base.Position // their entries in the retry list are new or changed
	Gone      base.Position   // retention deleted all events up to here before the group had settled them; else zero
}

// Cancelled says what became of the events of a partition that were to be cancelled. The orderer
// corrects the answers in place, because only it knows which events it has handed out.
type Cancelled struct {
	Partition base.PartitionID
	Changes   []timeline.Changed
}

// NewEvents says that a partition got events.
type NewEvents struct {
	Partition base.PartitionID
	Due       bool  // some are due
	PendingMS int64 // when the first of the others falls due; 0 if all are due
	Guarded   bool  // some have guards
}

func (n *NewEvents) add(dueMS, clockMS int64) {
	if dueMS <= clockMS {
		n.Due = true
	} else if n.PendingMS == 0 || dueMS < n.PendingMS {
		n.PendingMS = dueMS
	}
}

// Reset forgets all effects and keeps the memory for the next ones.
func (fx *Effects) Reset() {
	clear(fx.Published)
	clear(fx.Groups)
	clear(fx.Cancelled)
	clear(fx.Swept)
	fx.OverQuota, fx.Acked, fx.Failed, fx.Dead, fx.Committed, fx.CommittedBytes = 0, 0, 0, 0, 0, 0
	fx.Published, fx.Groups, fx.Cancelled, fx.Swept = fx.Published[:0], fx.Groups[:0], fx.Cancelled[:0], fx.Swept[:0]
	fx.Released = fx.Released[:0]
}

// ended notes what transactions did that are over.
func (fx *Effects) ended(list []timeline.Ended, clockMS int64) {
	for i := range list {
		e := &list[i]
		fx.Released = append(fx.Released, e.Partition)
		fx.Committed, fx.CommittedBytes = fx.Committed+e.New, fx.CommittedBytes+e.Bytes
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

func (fx *Effects) swept(list []timeline.Swept) {
	fx.Swept = append(fx.Swept, list...)
	for i := range list {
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
		if fx.Published = append(fx.Published, events); replaced { // it may have been due, with a guard
			fx.Released = append(fx.Released, b.Partition)
		}
	}
}

// settled keeps the settled positions in the slices of the command's body.
func (fx *Effects) settled(s *timeline.Settle, outcomes []timeline.Outcome) {
	for i := range s.Batches {
		b := &s.Batches[i]
		change := GroupChange{Partition: b.Partition, Group: b.Group, Settled: b.Acks[:0]}
		for j, pos := range b.Acks {
			if o := outcomes[j]; o == timeline.Done || o == timeline.Already {
				change.Settled = append(change.Settled, pos)
				if o == timeline.Done {
					fx.Acked++
				}
			}
		}
		for j := range b.Failures {
			switch outcomes[len(b.Acks)+j] {
			case timeline.Dead:
				fx.Dead++
				change.Settled = append(change.Settled, b.Failures[j].Position)
			case timeline.Retrying:
				if k := b.Failures[j].Kind; k == timeline.FailureNack || k == timeline.FailureGiveUp ||
					k == timeline.FailureOverdue {
					fx.Failed++
				}
				change.Retrying = append(change.Retrying, b.Failures[j].Position)
			}
		}
		outcomes = outcomes[b.Len():]
		if len(change.Settled)+len(change.Retrying) > 0 {
			fx.Groups = append(fx.Groups, change)
		}
	}
}
