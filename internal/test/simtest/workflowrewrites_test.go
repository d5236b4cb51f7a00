package simtest

import (
	"fmt"
	"hash/crc32"
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/history"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// A loop is a workflow that receives some messages in each run, and then restarts. An operator
// rewinds some loops, and all that die. Each write stores a unique value, so the last entry of a
// history identifies the write that has produced it. The writes that take effect must form a single
// chain, and each read must return exactly one of its links (E15).

const (
	loopRuns       = 3
	messagesPerRun = 2
)

func (w *World) isLoop(id string) bool {
	return w.cfg.Workflows && crc32.ChecksumIEEE([]byte(id))%16 == 3
}

// loop is what the clients know about one such workflow.
type loop struct {
	proposed map[string]*loopState // by the value that the write stores
	latest   *loopState            // the last state that is known to have existed
	sent     []string              // the acknowledged messages
	gaveUp   bool
}

// loopState is the record that a write must produce if it takes effect.
type loopState struct {
	kind     string
	write    string // the unique value that the write stores
	parent   *loopState
	child    *loopState // set once it is known to have taken effect
	writes   int        // the length of the chain up to here
	rewrites int        // the restarts and rewinds among those
	run      int
	stale    bool // the write's delivery precedes a restart or a rewind

	steps   []string
	reads   []int    // the index of the step that has received each of the first signals
	signals []string // later signals may follow these
	deleted []string
}

// loopAttempt is an attempt of a loop. The operator uses it only to address the job.
type loopAttempt struct {
	*workflowAttempt
	rewrites int // their number at the attempt's first read, which follows its delivery
}

func (m *member) runLoop(d *wire.Delivery) {
	w := m.w
	attempt, first := m.newAttempt(d)
	a := &loopAttempt{workflowAttempt: attempt}
	if first {
		empty := &loopState{}
		a.loop = &loop{proposed: map[string]*loopState{"": empty}, latest: empty}
		for range loopRuns * messagesPerRun {
			a.soon(a.sendMessage)
		}
	}
	a.read(func(job *timeline.JobView, s *loopState) {
		a.rewrites = s.rewrites
		mayRewind := s.rewrites < 2*loopRuns // The limit lets the loop end.
		if mayRewind && w.chance(0.2) {
			a.soon(func() { a.read(a.rewind) })
		}
		a.resume(job, s)
	})
}

func (a *loopAttempt) soon(f func()) { a.w.after(a.w.between(0, 200*time.Millisecond), f) }

// sendTwice repeats a write after its outcome, because faults lose too few responses to test retries.
func (a *loopAttempt) sendTwice(write timeline.RecordWrite, each func(timeline.Outcome)) {
	a.send(write, func(o timeline.Outcome) {
		each(o)
		a.soon(func() { a.send(write, each) })
	})
}

func (a *loopAttempt) sendMessage() {
	message := a.newWrite(timeline.ActionSignal, "message", 0)
	// The partition remembers a deleted signal by its request ID, which must be recent and unique.
	message.Sender = base.RequestID{Client: a.w.rng.Uint64(), Number: base.RequestNumberAt(a.w.trueMS())}
	a.sendTwice(message, func(o timeline.Outcome) {
		if o == timeline.Done {
			a.loop.sent = append(a.loop.sent, string(message.Value))
		}
	})
}

// resume makes the next write of the workflow's function.
func (a *loopAttempt) resume(job *timeline.JobView, s *loopState) {
	switch {
	case job.Cancelling:
		a.cleanUp()
	case len(s.steps) == 0:
		a.step(job, a.derive(job, s, "step"))
	case len(s.reads) < min(len(job.Signals), messagesPerRun):
		next := a.derive(job, s, "receive")
		next.reads = append(next.reads, len(s.steps))
		a.step(job, next)
	case len(s.reads) < messagesPerRun:
		suspend := a.newWrite(timeline.ActionSuspendWorkflow, "", 0)
		suspend.Suspension = timeline.Suspension{Steps: uint32(len(s.steps)), Signals: uint32(len(job.Signals))}
		a.send(suspend, func(timeline.Outcome) { a.w.count.Suspensions++ })
	case !a.loop.gaveUp && a.w.chance(0.15):
		a.giveUp()
	case s.run+1 < loopRuns:
		a.restart(job, s)
	default:
		a.finish(a.derive(job, s, "finish"))
	}
}

// derive returns the state after a write that appends one entry. The caller adds any other effects.
func (a *loopAttempt) derive(job *timeline.JobView, s *loopState, kind string) *loopState {
	write := fmt.Sprintf("%s %d", kind, len(a.loop.proposed))
	next := &loopState{
		kind: kind, write: write, parent: s, writes: s.writes + 1, rewrites: s.rewrites, run: s.run,
		stale: s.rewrites > a.rewrites, steps: append(slices.Clone(s.steps), write), reads: slices.Clone(s.reads),
		signals: entryValues(job.Signals), deleted: slices.Clone(s.deleted),
	}
	a.loop.proposed[write] = next
	return next
}

func (a *loopAttempt) step(job *timeline.JobView, next *loopState) {
	write := a.newWrite(timeline.ActionStep, history.EntryName(len(next.parent.steps)), 0)
	write.Value = []byte(next.write)
	a.send(write, func(o timeline.Outcome) {
		a.record(next, o)
		switch o {
		case timeline.Done:
			a.resume(job, next)
		case timeline.Duplicate:
			a.read(a.resume)
		}
	})
}

func (a *loopAttempt) finish(next *loopState) {
	a.send(a.newWrite(timeline.ActionFinish, "", 0), func(o timeline.Outcome) {
		a.record(next, o)
		if o == timeline.Done || o == timeline.Already {
			a.ack(a.delivery.Event.MessageID, a.delivery, false) // This tells the other checkers of the end.
		}
	})
}

func (a *loopAttempt) restart(job *timeline.JobView, s *loopState) {
	next := a.derive(job, s, "restart")
	next.run++
	write := a.newWrite(timeline.ActionRewrite, "", 0)
	write.Value = nil
	write.Rewrite = next.rewrite(0, 0, len(s.reads))
	a.sendRewrite(write, next)
}

// rewind sends the write that a gateway builds from a job's history.
func (a *loopAttempt) rewind(job *timeline.JobView, s *loopState) {
	if len(s.steps) == 0 {
		return
	}
	next := a.derive(job, s, "rewind")
	next.stale = false // An operator has no delivery.
	keep := 1 + a.w.rng.IntN(max(len(s.steps)-1, 1))
	signal, targetReceives := slices.BinarySearch(s.reads, keep)
	dropped := 0
	if targetReceives && a.w.chance(0.5) {
		dropped = 1
		a.sendMessage() // The loop needs a replacement to end.
	}
	write := timeline.RecordWrite{
		Partition: a.delivery.Partition, Group: a.group, Action: timeline.ActionRewrite,
		Event: timeline.Ref{Position: job.Position}, Rewrite: next.rewrite(keep, signal, dropped),
	}
	write.Rewrite.LastMS = job.Steps[len(job.Steps)-1].AtMS
	a.sendRewrite(write, next)
}

// rewrite makes a derived state keep only its first steps, and lose count signals from an index on.
// It returns the request for that.
func (s *loopState) rewrite(keep, from, count int) *timeline.Rewrite {
	x := &timeline.Rewrite{Seen: uint32(len(s.parent.steps)), Keep: uint32(keep), Entries: [][]byte{[]byte(s.write)}}
	for i := range count {
		x.Signals = append(x.Signals, uint32(from+i))
	}
	s.rewrites++
	s.steps = append(s.steps[:keep], s.write)
	s.reads = slices.DeleteFunc(s.reads, func(step int) bool { return step >= keep })
	s.deleted = append(s.deleted, s.signals[from:from+count]...)
	s.signals = slices.Delete(s.signals, from, from+count)
	return x
}

func (a *loopAttempt) sendRewrite(write timeline.RecordWrite, next *loopState) {
	a.sendTwice(write, func(o timeline.Outcome) {
		a.record(next, o)
		a.read(a.followUp)
	})
}

// followUp rewinds a dead job. Otherwise, it lets an outdated attempt try to write the next entry,
// which no other write has taken yet.
func (a *loopAttempt) followUp(job *timeline.JobView, s *loopState) {
	switch {
	case job.Status == timeline.StatusDead:
		a.rewind(job, s)
	case s.rewrites > a.rewrites:
		a.step(job, a.derive(job, s, "late step"))
	}
}

// giveUp makes the job dead. Unlike refuse, it leaves the event owed, so a rewind must revive it.
func (a *loopAttempt) giveUp() {
	w, d := a.w, a.delivery
	a.loop.gaveUp = true
	body := &timeline.Settle{Batches: []timeline.SettleBatch{{
		Partition: d.Partition, Group: a.group, Generation: d.Generation,
		Failures: []timeline.Failure{{Position: d.Event.Position, Kind: timeline.FailureGiveUp, Attempt: d.Attempt}},
	}}}
	w.propose(a.leader, keys.Partition(d.Partition), command.SettleHeader(body), body, 2*time.Second,
		func(res *command.Result, err error) {
			if err != nil || res.Outcomes[0] == timeline.Locked {
				w.after(w.backoff(), a.giveUp)
				return
			}
			a.read(a.followUp)
		})
}

// mayStayDead reports whether a job is a loop that has died, and whose cancel prevents its rewind.
func (w *World) mayStayDead(k eventFor) bool {
	job := w.load.workflows[k.id]
	isLoop := k.group == groups[0] && job != nil && job.loop != nil
	return isLoop && job.loop.gaveUp && w.load.events.waived[k.id]
}

// record checks the outcome of a write.
func (a *loopAttempt) record(s *loopState, o timeline.Outcome) {
	switch o {
	case timeline.Done:
		a.confirm(s)
	case timeline.Duplicate, timeline.Expired, timeline.Already, timeline.Dead:
	case timeline.NotFound: // A rewind cannot interrupt a job's first delivery.
		if s.kind != "rewind" {
			a.violated("is not found by %q", s.write)
		}
	default:
		a.violated("has the outcome %d for %q", o, s.write)
	}
}

// confirm adds a write that has taken effect to the chain.
func (a *loopAttempt) confirm(s *loopState) {
	switch {
	case s.parent == nil, s.parent.child == s:
	case s.stale:
		a.violated("has accepted %q from a delivery before its restart or rewind", s.write)
	case s.parent.child != nil:
		a.violated("has applied both %q and %q to the history %q", s.parent.child.write, s.write, s.parent.steps)
	default:
		s.parent.child = s
		a.loop.latest = s
		switch s.kind {
		case "restart":
			a.w.count.WorkflowRestarts++
		case "rewind":
			a.w.count.Rewinds++
		}
	}
}

// read checks the job's record, and passes it on unless the job has succeeded or is cancelled.
func (a *loopAttempt) read(then func(*timeline.JobView, *loopState)) {
	// The read must reflect only what was known before it began.
	known := a.loop.latest
	sent := a.loop.sent
	a.load(func(job *timeline.JobView) {
		if job == nil {
			a.w.after(a.w.backoff(), func() { a.read(then) })
			return
		}
		if job.Status.Ended() && job.Status != timeline.StatusDead {
			return
		}
		steps := entryValues(job.Steps)
		last := ""
		if len(steps) > 0 {
			last = steps[len(steps)-1]
		}
		s := a.loop.proposed[last]
		switch {
		case s == nil || !slices.Equal(steps, s.steps):
			a.violated("has the history %q, which no write should produce", steps)
		case s.writes < known.writes:
			a.violated("has returned to the history %q after %q", steps, known.write)
		case !s.allowsSignals(entryValues(job.Signals), sent):
			a.violated("has the signals %q after %q, which has kept %q and deleted %q; acknowledged are %q",
				entryValues(job.Signals), s.write, s.signals, s.deleted, sent)
		default:
			a.confirm(s)
			then(job, s)
		}
	})
}

// allowsSignals reports whether the kept signals are in order, none is stored twice or again, and no
// acknowledged one is lost.
func (s *loopState) allowsSignals(stored, sent []string) bool {
	inOrder := len(stored) >= len(s.signals) && slices.Equal(stored[:len(s.signals)], s.signals)
	all := slices.Concat(stored, s.deleted)
	lost := slices.ContainsFunc(sent, func(message string) bool { return !slices.Contains(all, message) })
	distinct := slices.Compact(slices.Sorted(slices.Values(all)))
	return inOrder && !lost && len(distinct) == len(all)
}

func (a *loopAttempt) violated(format string, args ...any) {
	a.w.violated("E15: the loop %s %s", a.delivery.Event.MessageID, fmt.Sprintf(format, args...))
}

func entryValues(entries []timeline.Entry) (values []string) {
	for _, e := range entries {
		values = append(values, string(e.Value))
	}
	return values
}
