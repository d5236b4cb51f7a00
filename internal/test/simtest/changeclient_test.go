package simtest

import (
	"slices"
	"time"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
	"github.com/almanacdb/almanac/internal/test/lincheck"
)

// changer cancels and moves events that were published lately.
type changer struct {
	w      *World
	leader leaders
	busy   bool
}

func (c *changer) idle() bool     { return !c.busy }
func (c *changer) String() string { return "the client that cancels and moves events" }

func (c *changer) next() {
	w := c.w
	if w.load.stopping {
		return
	}
	known := w.load.events.known
	if len(known) == 0 {
		w.after(20*time.Millisecond, c.next)
		return
	}
	e := known[len(known)-1-w.rng.IntN(min(len(known), 20))]
	// A random event is seldom one that is running and blocks its key.
	running := slices.IndexFunc(known, func(k knownEvent) bool {
		return slices.ContainsFunc(w.load.jobs.jobs, func(j *job) bool {
			return j.Event.MessageID == k.id && j.blocksKey() && w.load.jobs.guaranteed(j)
		})
	})
	if running >= 0 && w.chance(0.2) {
		e = known[running]
	}
	ref := refTo(e.id)
	if w.chance(0.5) {
		ref = timeline.Ref{Position: e.handle}
	}
	c.busy = true
	w.expectChange(e)
	if w.chance(0.5) {
		w.cancelEvent(c.leader, e, ref, func(bool, error) { c.over() })
	} else {
		c.move(e, ref)
	}
}

// expectChange tells the checkers that an event may be cancelled or moved from now on.
func (w *World) expectChange(e knownEvent) {
	w.load.events.order.changes(e)
	w.load.restless.changes(e.id)
	w.load.jobs.changed[e.id] = true
}

func (c *changer) over() {
	c.busy = false
	c.w.after(c.w.eventPace()*c.w.between(5*time.Millisecond, 200*time.Millisecond), c.next)
}

// cancelEvent cancels an event, and records the outcome. If `cleansUp` is set, the event is a
// workflow that is not cancelled yet.
func (w *World) cancelEvent(l leaders, e knownEvent, ref timeline.Ref, done func(cleansUp bool, err error)) {
	id := partition(e.partition)
	body := &timeline.Cancel{Partition: id, Events: []timeline.Ref{ref}}
	w.load.events.cancelling[e.id]++
	w.propose(l, keys.Partition(id), command.Header{Kind: command.KindCancel}, body, 2*time.Second,
		func(res *command.Result, err error) {
			w.load.events.cancelling[e.id]--
			w.cancelled(e, ref, res, err)
			done(err == nil && res.Changes[0].Result == timeline.ResultCancelling, err)
		})
}

// cancelled takes the answer to a cancel.
func (w *World) cancelled(e knownEvent, ref timeline.Ref, res *command.Result, err error) {
	late := fault.KindOf(err) == fault.UnknownOutcome
	if err != nil && !late {
		return
	}
	if err == nil {
		answer := res.Changes[0].Result
		w.tracef("the cancel of %s is answered %d", e.id, answer)
		switch answer {
		case timeline.ResultCancelled, timeline.ResultWithdrawn:
			w.count.Cancelled++
		case timeline.ResultCancelling:
			return // The workflow must run again, and then records its own cancel.
		case timeline.ResultDelivered:
			late = true
		case timeline.ResultNotFound:
			stands, moved := w.load.events.moved[e.id]
			if !moved {
				stands = e.handle
			}
			if old := stands.DueMS < w.trueMS()-topicPolicy.RetentionMS/2; ref.MessageID != "" &&
				!old && !w.load.letters.strayed[e.id] {
				w.violated("event %s was published and is not found", e.id)
			}
			return
		default:
			return // an earlier cancel was acknowledged, or its outcome is unknown
		}
	}
	w.load.events.cancelled(e.id)
	w.rec.Cancelled(lincheck.Cancel{EventID: eventID(e.id), MaybeDelivered: late})
}

func (c *changer) move(e knownEvent, ref timeline.Ref) {
	w, id := c.w, partition(e.partition)
	body := &timeline.Move{Partition: id, Event: ref, DueMS: max(1, w.trueMS()+w.rng.Int64N(4000)-500)}
	begun, over := w.load.latest, w.load.events.moving(e.id, body.DueMS)
	w.propose(c.leader, keys.Partition(id), command.Header{Kind: command.KindMove}, body, 2*time.Second,
		func(res *command.Result, err error) {
			over(err == nil && res.Changes[0].Result == timeline.ResultMoved, fault.KindOf(err) == fault.UnknownOutcome)
			if err == nil {
				w.stamped(begun, res.Timestamp)
			}
			w.moved(e, body.DueMS, res, err)
			c.over()
		})
}

// moved takes the answer to a move.
func (w *World) moved(e knownEvent, dueMS int64, res *command.Result, err error) {
	switch {
	case fault.KindOf(err) == fault.UnknownOutcome:
		w.load.letters.strayed[e.id] = true
		w.rec.Attempted(lincheck.Attempt{EventID: eventID(e.id), DueMS: dueMS})
		return
	case err != nil:
		return
	}
	answer := res.Changes[0]
	w.tracef("the move of %s is answered %d, %v", e.id, answer.Result, answer.Position)
	if answer.Result != timeline.ResultMoved {
		return
	}
	w.count.Rescheduled++
	if answer.Position.DueMS < dueMS {
		w.violated("invariant 3: event %s was moved to %d and stands at %v", e.id, dueMS, answer.Position)
	}
	if answer.Position.Seq > w.load.events.moved[e.id].Seq {
		w.load.events.moved[e.id] = answer.Position
	}
	w.rec.Published(lincheck.Publish{
		EventID: eventID(e.id), Partition: e.partition, Position: answer.Position, Acked: w.rec.Now(),
	})
}

// moveHistory is what clients know about the moves of an event.
type moveHistory struct {
	begun int
	open  int   // that may still take effect
	dueMS int64 // the event is not due before, because nobody else has moved it since; 0: unknown
}

// moving notes that a client begins to move an event. over takes the outcome.
func (b *eventBook) moving(id string, dueMS int64) (over func(done, unknown bool)) {
	s := b.moves[id]
	if s == nil {
		s = &moveHistory{}
		b.moves[id] = s
	}
	s.begun, s.open, s.dueMS = s.begun+1, s.open+1, 0
	own, alone := s.begun, s.open == 1
	return func(done, unknown bool) {
		if !unknown {
			s.open--
		}
		if done && alone && s.begun == own {
			s.dueMS = dueMS
		}
	}
}
