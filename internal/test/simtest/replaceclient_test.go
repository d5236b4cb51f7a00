package simtest

import (
	"fmt"
	"slices"
	"strings"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// replacedPrefix starts the IDs that the replacer uses. Each partition has one.
const replacedPrefix = "sync"

// replacer enqueues a few IDs again and again, with Replace, and sometimes cancels the newest job.
// It checks that the jobs of an ID never overlap, that a replaced one is not retried, and that each
// group ends with the newest.
type replacer struct {
	w      *World
	leader leaders
	busy   bool
	newest [partitions]uint64      // the sequence number after the newest acknowledged job
	ended  map[replacedLane]uint64 // the sequence number after the newest job that a group has acked
	steps  map[eventFor]bool       // jobs that may have a stored step
	stored map[eventFor]bool       // jobs that certainly have one
	// due has the position of the newest acknowledged job, unless that had a delay or is cancelled.
	due [partitions]base.Position
}

type replacedLane struct {
	partition base.Partition
	group     base.GroupID
}

func (l *load) startReplacer() {
	l.replacer = &replacer{
		w: l.w, leader: make(leaders), ended: make(map[replacedLane]uint64),
		steps: make(map[eventFor]bool), stored: make(map[eventFor]bool),
	}
	l.clients = append(l.clients, l.replacer)
	l.w.after(0, l.replacer.next)
}

func (r *replacer) idle() bool {
	for p, newest := range r.newest {
		for _, g := range groups {
			if r.ended[replacedLane{base.Partition(p), g}] < newest {
				return false
			}
		}
	}
	return !r.busy
}

func (r *replacer) String() string {
	return fmt.Sprintf("the replacer, whose newest jobs precede %v, and whose groups have reached %v", r.newest, r.ended)
}

func (r *replacer) next() {
	w := r.w
	if w.load.stopping {
		return
	}
	p := base.Partition(w.rng.IntN(partitions))
	if r.due[p] != (base.Position{}) && w.chance(0.15) {
		r.cancel(p)
	} else {
		r.enqueue(p)
	}
}

// cancel cancels the newest job, and then enqueues the next. It names a position, so that a cancel
// that is applied late cannot reach that next job.
func (r *replacer) cancel(p base.Partition) {
	w := r.w
	pos := r.due[p]
	r.due[p] = base.Position{}
	r.newest[p] = 0
	w.load.jobs.changed[fmt.Sprintf("%s%d#%d", replacedPrefix, p, pos.Seq)] = true
	h := command.Header{Kind: command.KindCancel, Request: w.newRequest(0)}
	body := &timeline.Cancel{Partition: partition(p), Events: []timeline.Ref{{Position: pos}}}
	r.busy = true
	w.propose(r.leader, keys.Partition(body.Partition), h, body, 2*time.Second, func(_ *command.Result, err error) {
		w.tracef("the replacer has cancelled %v in %d, with the error %v", pos, p, err)
		r.enqueue(p)
	})
}

func (r *replacer) enqueue(p base.Partition) {
	w := r.w
	r.due[p] = base.Position{}
	e := timeline.NewEvent{MessageID: fmt.Sprint(replacedPrefix, p), Replace: true}
	if p%2 == 0 {
		e.OrderingKey = []byte(e.MessageID)
	}
	if w.chance(0.2) {
		e.DelayMS = w.rng.Int64N(1000)
	}
	h := command.Header{Kind: command.KindPublish, Request: w.newRequest(0)}
	batch := timeline.Batch{
		Partition: partition(p), Events: []timeline.NewEvent{e}, Parts: []timeline.Part{{Request: h.Request, Events: 1}},
	}
	r.busy = true
	w.propose(r.leader, keys.Partition(batch.Partition), h, &timeline.Publish{Batches: []timeline.Batch{batch}},
		2*time.Second, func(res *command.Result, err error) {
			r.busy = false
			if err == nil {
				r.published(p, &res.Published[0])
			}
			if err == nil && e.DelayMS == 0 {
				r.due[p] = res.Published[0].Position
			}
			w.after(w.eventPace()*w.between(5*time.Millisecond, 100*time.Millisecond), r.next)
		})
}

func (r *replacer) published(p base.Partition, result *timeline.Published) {
	r.w.tracef("the replacer has the result %d at %v in %d", result.Outcome, result.Position, p)
	if result.Outcome != timeline.OutcomePublished && result.Outcome != timeline.OutcomeReplaced {
		r.w.violated("a replacement has the result %+v", result)
	}
	r.newest[p] = result.Position.Seq + 1
}

// isReplaceable reports whether a delivery has one of the replacer's jobs.
func isReplaceable(d *wire.Delivery) bool {
	return strings.HasPrefix(d.Event.MessageID, replacedPrefix)
}

// delivered gives each job an ID of its own, because the other checks identify events by that. They
// then show that a replaced job keeps its worker.
func (r *replacer) delivered(g base.GroupID, d *wire.Delivery) {
	id, _, _ := strings.Cut(d.Event.MessageID, "#")
	d.Event.MessageID = fmt.Sprintf("%s#%d", id, d.Event.Position.Seq)
	if d.Attempt > 1 {
		r.w.load.events.answered[eventFor{d.Event.MessageID, g}] = true
	}
}

// started checks that no other job with the same ID is running.
func (r *replacer) started(j *job) {
	b := &r.w.load.jobs
	// A job that has missed a deadline may have been acked by its earlier holder.
	sole := func(o *job) bool { return b.guaranteed(o) && len(b.history[o.event()]) == 1 }
	overlaps := func(o *job) bool {
		sameID := isReplaceable(o.Delivery) && o.Partition == j.Partition && o.worker.group == j.worker.group
		return sameID && o.Event.Position.Compare(j.Event.Position) < 0 && !o.ended && sole(o)
	}
	if i := slices.IndexFunc(b.jobs, overlaps); i >= 0 {
		r.w.violated("replacements: %v starts while %v is running", j, b.jobs[i])
	}
}

// answer acks or nacks a job. It may first store a step, with which the job keeps its retries.
func (r *replacer) answer(m *member, d *wire.Delivery) {
	w := r.w
	if w.chance(0.8) {
		r.settle(m, d, w.chance(0.3))
		return
	}
	job := eventFor{d.Event.MessageID, m.group}
	r.steps[job] = true
	body := &timeline.WriteRecords{Writes: []timeline.RecordWrite{{
		Partition: d.Partition, Action: timeline.ActionStep, Event: timeline.Ref{Position: d.Event.Position},
		Group: m.group, Generation: d.Generation, Attempt: d.Attempt, Name: "charge",
	}}}
	h := command.Header{Kind: command.KindRecords, Timed: true}
	w.propose(m.leader, keys.Partition(d.Partition), h, body, 2*time.Second, func(res *command.Result, err error) {
		if err == nil && res.Outcomes[0] == timeline.Done {
			r.stored[job] = true
		}
		r.settle(m, d, w.chance(0.5))
	})
}

func (r *replacer) settle(m *member, d *wire.Delivery, fails bool) {
	w := r.w
	job := eventFor{d.Event.MessageID, m.group}
	pos := d.Event.Position
	b := timeline.SettleBatch{Partition: d.Partition, Group: m.group, Generation: d.Generation}
	if fails {
		b.Failures = []timeline.Failure{
			{Position: pos, Kind: timeline.FailureNack, Attempt: d.Attempt, Member: m.subscriber.Member.ID},
		}
	} else {
		b.Acks = []base.Position{pos}
		b.Attempts = []uint32{d.Attempt}
	}
	wasReplaced := r.newest[d.Partition.Partition] > pos.Seq+1
	hadStep := r.stored[job]
	body := &timeline.Settle{Batches: []timeline.SettleBatch{b}}
	w.propose(m.leader, keys.Partition(d.Partition), command.SettleHeader(body), body, 2*time.Second,
		func(res *command.Result, err error) {
			if err != nil || res.Outcomes[0] == timeline.Full {
				if !fails && m.group == orderedGroup {
					r.acked(m.group, d) // If the ack was applied, the next leader can let its repetition expire.
				}
				w.after(w.backoff(), func() { r.settle(m, d, fails) })
				return
			}
			outcome := res.Outcomes[0]
			w.tracef("group %d answers %s with the outcome %d", m.group, job.id, outcome)
			m.worker.answered(d, outcome)
			switch {
			case !fails && (outcome == timeline.Done || outcome == timeline.Already):
				r.acked(m.group, d)
			case outcome == timeline.Retrying && wasReplaced && !r.steps[job]:
				w.violated("replacements: %s is retried, although it was replaced", job.id)
			case outcome == timeline.Superseded && hadStep:
				w.violated("replacements: %s has lost its retries, although it has a step", job.id)
			case outcome == timeline.Superseded:
				w.count.JobsSuperseded++
			}
		})
}

func (r *replacer) acked(g base.GroupID, d *wire.Delivery) {
	lane := replacedLane{d.Partition.Partition, g}
	r.ended[lane] = max(r.ended[lane], d.Event.Position.Seq+1)
}
