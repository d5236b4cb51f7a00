package command

import (
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/recur"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
	"github.com/almanacdb/almanac/internal/statemachine/twophase"
)

// replayScenarios are sequences of commands that the random workloads rarely produce. Each runs in
// an empty range, at every feature level. Like a workload, a scenario must never change.
var replayScenarios = map[string]func(scenario){
	"new group at a cancelled event": func(s scenario) {
		s.cancelEvent(s.addEvent(timeline.NewEvent{}))
		s.addGroup(1)
	},
	"pause after a move and a new rule": func(s scenario) {
		run := s.addRun(5000)
		s.apply(Header{Kind: KindMove}, &timeline.Move{Partition: s.id, Event: s.at(run), DelayMS: 9000})
		s.editSchedule(timeline.PutSchedule, 2000)
		s.editSchedule(timeline.PauseSchedule, 0)
	},
	"pause beside the locked copy of a run": func(s scenario) {
		s.addGroup(1)
		s.fail(s.addRun(1), timeline.FailureGiveUp)
		s.expireEvents()
		s.lock(timeline.Item{Publish: &timeline.NewEvent{OrderingKey: []byte("s")}})
		s.editSchedule(timeline.PauseSchedule, 0)
	},
	"transaction that cancels a copy": func(s scenario) {
		s.addGroup(1)
		job := s.addEvent(timeline.NewEvent{})
		s.fail(job, timeline.FailureGiveUp)
		s.expireEvents()
		s.lock(timeline.Item{Cancel: new(s.at(job)), IfPending: true, IfUnfinished: true})
	},
	"retention behind the letter of an exhausted job": func(s scenario) {
		s.addGroup(1)
		keyed := timeline.NewEvent{OrderingKey: []byte("k")}
		c := &timeline.Settle{Batches: []timeline.SettleBatch{{Partition: s.id, Group: 1, Failures: []timeline.Failure{
			{Position: s.addEvent(keyed), Kind: timeline.FailureGiveUp, Attempt: 1, DelayMS: timeline.NoAttemptsLeft},
		}}}}
		s.apply(SettleHeader(c), c)
		s.addEvent(keyed)
		s.expireEvents()
	},
	"retention at a blocked job with a prepared ack": func(s scenario) {
		s.addGroup(1)
		keyed := timeline.NewEvent{OrderingKey: []byte("k")}
		s.fail(s.addEvent(keyed), timeline.FailureNack)
		s.lock(timeline.Item{Ack: &timeline.Ack{Group: 1, Position: s.addEvent(keyed), Attempt: 1}})
		s.expireEvents()
	},
	"nack of a skipped event that was set aside": func(s scenario) {
		s.addGroup(1)
		job := s.addEvent(timeline.NewEvent{OnlyIf: []byte("guard")})
		s.fail(job, timeline.FailureAside)
		outcome := s.lock(timeline.Item{Decide: &timeline.Decision{Position: job, Skip: true}})
		s.apply(Header{Kind: KindResolve}, &twophase.Resolve{Outcomes: []twophase.Outcome{outcome}})
		s.fail(job, timeline.FailureNack)
	},
	"restored workflow that two groups clean up": func(s scenario) {
		level := s.state.FeatureLevel
		s.raise(timeline.WorkflowLevel)
		s.addGroup(1)
		s.addGroup(2)
		job := s.addEvent(timeline.NewEvent{Headers: replayWorkflow})
		s.write(1, job, timeline.ActionStep)
		s.write(2, job, timeline.ActionStep)
		s.cancelEvent(job)
		s.state.FeatureLevel = level
		s.write(1, job, timeline.ActionCancel)
	},
	"restart, resent signal and rewind": func(s scenario) {
		s.addGroup(1)
		job := s.addEvent(timeline.NewEvent{Headers: replayWorkflow})
		s.write(1, job, timeline.ActionStep)
		send := func(w timeline.RecordWrite) {
			w.Partition = s.id
			w.Event = s.at(job)
			s.apply(Header{Kind: KindRecords, Timed: true}, &timeline.WriteRecords{Writes: []timeline.RecordWrite{w}})
		}
		sender := base.RequestID{Client: 1, Number: uint64(s.nowMS) << base.RequestBits}
		signal := timeline.RecordWrite{Action: timeline.ActionSignal, Name: "x", Sender: sender}
		send(signal)
		send(timeline.RecordWrite{Action: timeline.ActionSignal, Name: "y"})
		restart := &timeline.Rewrite{Seen: 1, Entries: [][]byte{{1}}, Signals: []uint32{0}}
		send(timeline.RecordWrite{Action: timeline.ActionRewrite, Group: 1, Attempt: 1, Rewrite: restart})
		rewind := &timeline.Rewrite{Seen: 1, LastMS: s.nowMS, Keep: 1, Entries: [][]byte{{2}}}
		send(signal)
		send(timeline.RecordWrite{Action: timeline.ActionRewrite, Group: 1, Rewrite: rewind})
	},
	"second cancel of a dead workflow": func(s scenario) {
		s.addGroup(1)
		job := s.addEvent(timeline.NewEvent{Headers: replayWorkflow})
		s.write(1, job, timeline.ActionStep)
		s.cancelEvent(job)
		s.fail(job, timeline.FailureGiveUp)
		s.cancelEvent(job)
	},
	"first cancel of a dead workflow": func(s scenario) {
		s.addGroup(1)
		job := s.addEvent(timeline.NewEvent{Headers: replayWorkflow})
		s.write(1, job, timeline.ActionStep)
		s.fail(job, timeline.FailureGiveUp)
		s.cancelEvent(job)
	},
	"end of a long job": func(s scenario) {
		s.addGroup(1)
		job := s.addEvent(timeline.NewEvent{Headers: replayWorkflow})
		s.write(1, job, timeline.ActionStep)
		s.nowMS += 2 * 3600 * 1000
		s.write(1, job, timeline.ActionFinish)
	},
	"one ID under two keys, for two tasks, and after a cancel": func(s scenario) {
		s.addGroup(1)
		job := func(task, key string) timeline.NewEvent {
			headers := []timeline.Header{{Name: "task", Value: []byte(task)}}
			return timeline.NewEvent{MessageID: "a", OrderingKey: []byte(key), Headers: headers}
		}
		first := s.addEvent(job("invoice", "ann"))
		s.addEvent(job("invoice", "bob"))
		s.addEvent(job("receipt", "ann"))
		s.write(1, first, timeline.ActionStep)
		s.fail(first, timeline.FailureGiveUp)
		unique := job("invoice", "ann")
		unique.UniqueWhileUnfinished = true
		s.cancelEvent(s.addEvent(unique))
		s.addEvent(job("receipt", "ann"))
	},
	"transaction with a late signal": func(s scenario) {
		s.addGroup(1)
		job := s.addEvent(timeline.NewEvent{Headers: replayWorkflow})
		s.write(1, job, timeline.ActionFinish)
		signal := &timeline.RecordWrite{Partition: s.id, Event: s.at(job), Action: timeline.ActionSignal, Name: "x"}
		s.lock(timeline.Item{Record: signal})
	},
	"finishes with an unread signal": func(s scenario) {
		s.addGroup(1)
		job := s.at(s.addEvent(timeline.NewEvent{Headers: replayWorkflow}))
		signal := timeline.RecordWrite{
			Partition: s.id, Event: job, Action: timeline.ActionSignal, Name: "x", Start: []byte(`{"args":{}}`),
		}
		finish := timeline.RecordWrite{
			Partition: s.id, Event: job, Action: timeline.ActionFinish, Group: 1, Attempt: 1, Finish: &timeline.Finish{},
		}
		header := Header{Kind: KindRecords, Timed: true}
		s.apply(header, &timeline.WriteRecords{Writes: []timeline.RecordWrite{signal, finish}})
		finish.Attempt++
		finish.Generation = timeline.InRound(0, timeline.AnyRound)
		s.apply(header, &timeline.WriteRecords{Writes: []timeline.RecordWrite{finish}})
	},
	"wakes of a suspended and of a dead parent": func(s scenario) {
		s.addGroup(1)
		for _, dies := range []bool{false, true} {
			job := s.addEvent(timeline.NewEvent{Headers: replayWorkflow})
			suspension := timeline.RecordWrite{
				Partition: s.id, Event: s.at(job), Action: timeline.ActionSuspendWorkflow, Group: 1, Attempt: 1,
				Suspension: timeline.Suspension{UntilMS: s.nowMS + 60_000},
			}
			header := Header{Kind: KindRecords, Timed: true}
			s.apply(header, &timeline.WriteRecords{Writes: []timeline.RecordWrite{suspension}})
			if dies {
				c := &timeline.Settle{Batches: []timeline.SettleBatch{{
					Partition: s.id, Group: 1,
					Failures: []timeline.Failure{{Position: job, Kind: timeline.FailureGiveUp, Attempt: 2}},
				}}}
				s.apply(SettleHeader(c), c)
			}
			s.apply(header, &timeline.WriteRecords{Writes: []timeline.RecordWrite{suspension.Wake()}})
		}
	},
	"signals from the past and the future": func(s scenario) {
		job := s.at(s.addEvent(timeline.NewEvent{Headers: replayWorkflow}))
		s.apply(Header{Kind: KindRecords, Timed: true}, &timeline.WriteRecords{Writes: []timeline.RecordWrite{
			{Partition: s.id, Event: job, Action: timeline.ActionSignal, Name: "x", SentMS: s.nowMS + 5000},
			{Partition: s.id, Event: job, Action: timeline.ActionSignal, Name: "x", SentMS: s.nowMS - 5000},
		}})
	},
}

// scenario sends fixed commands to one partition.
type scenario struct {
	*replay
	id base.PartitionID
}

func (scenario) at(pos base.Position) timeline.Ref { return timeline.Ref{Position: pos} }

func (s scenario) addGroup(id base.GroupID) {
	s.apply(Header{Kind: KindCreateGroup}, &timeline.CreateGroup{
		Group: id, Start: timeline.Start{Rule: timeline.StartEarliest}, Partitions: replayPartitions,
		Policy: timeline.Policy{Mode: timeline.Ordered},
	})
}

func (s scenario) addEvent(e timeline.NewEvent) base.Position {
	p := &timeline.Publish{Batches: []timeline.Batch{{Partition: s.id, Events: []timeline.NewEvent{e}}}}
	return s.apply(Header{Kind: KindPublish}, p).Published[0].Position
}

func (s scenario) cancelEvent(pos base.Position) {
	s.apply(Header{Kind: KindCancel}, &timeline.Cancel{Partition: s.id, Events: []timeline.Ref{s.at(pos)}})
}

func (s scenario) fail(pos base.Position, kind timeline.FailureKind) {
	c := &timeline.Settle{Batches: []timeline.SettleBatch{{
		Partition: s.id, Group: 1, Failures: []timeline.Failure{{Position: pos, Kind: kind, Attempt: 1}},
	}}}
	s.apply(SettleHeader(c), c)
}

func (s scenario) expireEvents() {
	s.apply(Header{Kind: KindSetPolicy},
		&SetPolicy{Span: s.state.Descriptor.Span, Policy: base.TopicPolicy{Version: 1, RetentionMS: 1}})
	s.sweep()
}

// lock prewrites a transaction, and returns the outcome that would commit it.
func (s scenario) lock(it timeline.Item) twophase.Outcome {
	it.Partition = s.id
	w := &twophase.Prewrite{Attempt: s.newAttempt(), Items: []timeline.Item{it}}
	res := s.apply(Header{Kind: KindPrewrite}, w)
	return twophase.Outcome{Attempt: w.Attempt, Committed: res.Timestamp, Spans: []base.Span{w.Span()}}
}

func (s scenario) editSchedule(op timeline.ScheduleOp, everyMS int64) Result {
	return s.apply(Header{Kind: KindChangeSchedule}, &timeline.ChangeSchedule{
		Partition: s.id, Name: "s", Op: op, Definition: timeline.Definition{Rule: recur.Rule{EveryMS: everyMS}},
	})
}

// addRun creates a schedule, and publishes its run as the partition's first event.
func (s scenario) addRun(delayMS int64) base.Position {
	version := s.editSchedule(timeline.PutSchedule, 1000).Timestamp
	runMS := s.nowMS + delayMS
	step := timeline.PlanStep{Name: "s", Version: version, FromMS: s.nowMS, ToMS: runMS, RunsMS: []int64{runMS}}
	s.apply(Header{Kind: KindPlan}, &timeline.Plan{
		ClockMS: s.nowMS, Batches: []timeline.PlanBatch{{Partition: s.id, Steps: []timeline.PlanStep{step}}},
	})
	return base.Position{DueMS: runMS}
}

func (s scenario) write(g base.GroupID, pos base.Position, action timeline.RecordAction) {
	s.apply(Header{Kind: KindRecords, Timed: true}, &timeline.WriteRecords{Writes: []timeline.RecordWrite{{
		Partition: s.id, Action: action, Event: s.at(pos), Group: g, Attempt: 1, Name: "x",
	}}})
}
