package simtest

import (
	"fmt"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/recur"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// simpleRule is a rule whose runs are the multiples of its period. The checks can therefore compute
// the expected runs without package recur.
type simpleRule struct {
	periodMS int64 // for a cron rule, a whole number of seconds that divides a minute
	cron     bool
}

func (r simpleRule) rule() recur.Rule {
	if r.cron {
		return recur.Rule{Cron: fmt.Sprintf("*/%d * * * * *", r.periodMS/1000)}
	}
	return recur.Rule{EveryMS: r.periodMS}
}

// next returns the first run after the given time.
func (r simpleRule) next(afterMS int64) int64 { return (afterMS/r.periodMS + 1) * r.periodMS }

// scheduleState is the state that a schedule must have after a change.
type scheduleState struct {
	exists, paused, catchUp bool
	rule                    simpleRule
	payload                 string // unique to each definition of the schedule
}

func (s scheduleState) active() bool { return s.exists && !s.paused }

// after returns the state and the result that an operation must produce. Only a put uses `put`.
func (s scheduleState) after(op timeline.ScheduleOp, put scheduleState) (scheduleState, timeline.ChangeResult) {
	next := s
	switch {
	case op == timeline.PutSchedule:
		next = put
		next.exists, next.paused = true, s.paused
	case !s.exists:
		return s, timeline.ResultNotFound
	case op == timeline.DeleteSchedule:
		next = scheduleState{}
	default:
		next.paused = op == timeline.PauseSchedule
	}
	switch {
	case next == s:
		return s, timeline.ResultUnchanged
	case !s.exists:
		return next, timeline.ResultCreated
	}
	return next, timeline.ResultUpdated
}

// scheduleVersion is an acknowledged change of a schedule. The response to a retry carries the
// times of that retry, so the client only knows an interval in which the change took effect.
type scheduleVersion struct {
	scheduleState
	begun   base.Timestamp // the latest timestamp that clients knew before the request
	ended   base.Timestamp // the timestamp in the response
	clockMS int64          // the range clock in the response, for which a gateway waits before it acknowledges
}

// scheduleModel is the history of one schedule, as its clients know it.
type scheduleModel struct {
	name      string
	partition base.PartitionID
	versions  []scheduleVersion
	busy      bool // a change is in flight; the model needs the changes of a schedule in a known order
}

func (s *scheduleModel) state() scheduleState {
	if len(s.versions) == 0 {
		return scheduleState{}
	}
	return s.versions[len(s.versions)-1].scheduleState
}

// scheduleLoad contains the clients that change schedules.
type scheduleLoad struct {
	w         *World
	leader    leaders
	schedules []*scheduleModel
	created   int                         // number of schedules whose first put has been sent
	inFlight  int                         // requests, including duplicates that have yet to be sent
	changes   map[timeline.ScheduleOp]int // changes that took effect, except for the first puts
}

// changeTimeout is how long a client retries a change. It exceeds every outage during which clients
// are active, so that they learn the outcome of every change.
const changeTimeout = 5 * time.Minute

func newScheduleLoad(w *World, schedules int) *scheduleLoad {
	l := &scheduleLoad{w: w, leader: make(leaders), changes: make(map[timeline.ScheduleOp]int)}
	for i := range schedules {
		l.schedules = append(l.schedules,
			&scheduleModel{name: fmt.Sprintf("s%d", i), partition: partition(base.Partition(i % partitions))})
	}
	w.load.clients = append(w.load.clients, l)
	return l
}

func (l *scheduleLoad) idle() bool     { return l.inFlight == 0 }
func (l *scheduleLoad) String() string { return "the clients that change schedules" }

// create is the loop of a client that puts each schedule for the first time.
func (l *scheduleLoad) create() {
	if l.created == len(l.schedules) {
		return
	}
	s := l.schedules[l.created]
	l.created++
	l.change(s, timeline.PutSchedule, l.newDefinition(s), func() {
		l.w.after(l.w.between(time.Millisecond, 30*time.Millisecond), l.create)
	})
}

// churn is the loop of a client that makes random changes. It never changes the first quarter of
// the schedules, which therefore stay active through all faults.
func (l *scheduleLoad) churn() {
	w := l.w
	if w.load.stopping {
		return
	}
	again := func() { w.after(w.between(time.Millisecond, 150*time.Millisecond), l.churn) }
	candidates := l.schedules[len(l.schedules)/4:]
	if w.chance(0.5) { // a few schedules get long histories, in which pauses are followed by resumes
		candidates = candidates[:20]
	}
	s := candidates[w.rng.IntN(len(candidates))]
	if s.busy {
		again()
		return
	}
	old, op, put := s.state(), timeline.PutSchedule, l.newDefinition(s)
	switch n := w.rng.IntN(10); {
	case n == 0:
		op = timeline.DeleteSchedule
	case !old.exists:
	case n <= 2:
		op = timeline.PauseSchedule
	case n == 3 || old.paused && n <= 7:
		op = timeline.ResumeSchedule
	case n == 4:
		put = old
	case n <= 8:
		put.rule = old.rule
	}
	l.change(s, op, put, again)
}

func (l *scheduleLoad) newDefinition(s *scheduleModel) scheduleState {
	periodsMS := [...]int64{2000, 3000, 4000, 5000, 6000, 10_000}
	rule := simpleRule{periodMS: periodsMS[l.w.rng.IntN(len(periodsMS))], cron: l.w.chance(0.5)}
	return scheduleState{rule: rule, payload: fmt.Sprintf("%s.%d", s.name, len(s.versions))}
}

// change sends a change, compares its result with the model, and then calls done.
func (l *scheduleLoad) change(s *scheduleModel, op timeline.ScheduleOp, put scheduleState, done func()) {
	w := l.w
	body := &timeline.ChangeSchedule{Partition: s.partition, Name: s.name, Op: op}
	if op == timeline.PutSchedule {
		body.Definition = timeline.Definition{Rule: put.rule.rule(), CatchUp: put.catchUp, Payload: []byte(put.payload)}
	}
	h := command.Header{Kind: command.KindChangeSchedule}
	h.Request = w.newRequest(0)
	next, want := s.state().after(op, put)
	begun := w.load.latest
	s.busy = true
	l.send(0, h, body, want, func(res *command.Result) {
		w.stamped(begun, res.Timestamp)
		w.tracef("schedule %s: operation %d leaves %+v at clock %d", s.name, op, next, res.Clock.Millis())
		if next != s.state() {
			if len(s.versions) > 0 {
				l.changes[op]++
			}
			s.versions = append(s.versions, scheduleVersion{next, begun, res.Timestamp, res.Clock.Millis()})
		}
		// A delayed attempt may arrive after later changes of the schedule, and must not undo them.
		if w.harm && w.chance(0.1) {
			h.IsRetry = true
			l.send(w.between(0, 3*time.Second), h, body, want, func(*command.Result) {})
		}
		s.busy = false
		done()
	})
}

// send proposes a change after a delay, and retries it until its outcome is known.
func (l *scheduleLoad) send(
	delay time.Duration, h command.Header, body *timeline.ChangeSchedule, want timeline.ChangeResult,
	done func(*command.Result),
) {
	w := l.w
	l.inFlight++
	w.after(delay, func() {
		key := keys.Partition(body.Partition)
		w.propose(l.leader, key, h, body, changeTimeout, func(res *command.Result, err error) {
			l.inFlight--
			switch {
			case err != nil:
				w.violated("operation %d on schedule %s failed: %v", body.Op, body.Name, err)
			case res.Changes[0].Result != want:
				w.violated("operation %d on schedule %s returned %d, want %d",
					body.Op, body.Name, res.Changes[0].Result, want)
			default:
				done(res)
			}
		})
	})
}
