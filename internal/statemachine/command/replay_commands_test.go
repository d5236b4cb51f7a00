package command

import (
	"slices"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/recur"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
	"github.com/almanacdb/almanac/internal/statemachine/twophase"
)

// This file has the generators of TestEventLogsReplayAlike. They draw from few names and recent
// events, so that commands often meet. Any change to a generator changes the pinned hashes.

var replayWorkflow = []timeline.Header{{Name: "task", Value: []byte("almanac.workflow/w")}}

func (r *replay) partition() base.PartitionID { return replayPartitions[r.below(8)/7] }

func (r *replay) group() base.GroupID { return oneOf(r, r.groups[:]...) }

func (r *replay) messageID() string { return oneOf(r, "a", "b", "c", "d", "e", "f") }

func (r *replay) payload() []byte { return make([]byte, oneOf(r, 0, 5, 40, 200)) }

func (r *replay) delayMS() int64 { return oneOf[int64](r, 0, 0, 0, 300, 2000, 20_000) }

func (r *replay) requestID() base.RequestID {
	if r.oneIn(2) {
		return base.RequestID{}
	}
	return base.RequestID{Client: r.nextSerial(), Number: uint64(r.state.Clock.Millis()) << base.RequestBits}
}

func (r *replay) request(kind Kind) Header {
	return Header{Kind: kind, RequestAttempt: base.RequestAttempt{Request: r.requestID()}}
}

func (r *replay) remember(p base.PartitionID, pos base.Position) {
	if pos != (base.Position{}) {
		r.events[p.Partition] = append(r.events[p.Partition], pos)
	}
}

func (r *replay) position(p base.PartitionID) base.Position {
	known := r.events[p.Partition]
	if len(known) == 0 {
		return base.Position{DueMS: 1}
	}
	recent := min(len(known), oneOf(r, 2, 5, 20))
	return known[len(known)-1-r.below(recent)]
}

func (r *replay) ref(p base.PartitionID) timeline.Ref {
	if r.oneIn(3) {
		return timeline.Ref{MessageID: r.messageID()}
	}
	return timeline.Ref{Position: r.position(p)}
}

// delivery returns a delivery that is usually current, and often holds back its group's cursor.
func (r *replay) delivery(p base.PartitionID, id base.GroupID) timeline.Ack {
	g, _, err := timeline.ReadGroup(r.view, p, id)
	r.check(err)
	pos := r.position(p)
	if r.oneIn(2) {
		_, err := timeline.ScanDue(r.view, p, g.Cursor, r.nowMS, 1, 0, func(e timeline.Event) bool {
			pos = e.Position
			return false
		})
		r.check(err)
	}
	entry, _, err := timeline.ReadRetry(r.view, p, id, pos)
	r.check(err)
	if r.oneIn(20) {
		g.Generation++
	}
	return timeline.Ack{
		Group: id, Generation: timeline.InRound(g.Generation, entry.Round), Position: pos,
		Attempt: entry.Deliveries + oneOf[uint32](r, 1, 1, 1, 2),
	}
}

func (r *replay) newEvent() timeline.NewEvent {
	e := timeline.NewEvent{OrderingKey: []byte(oneOf(r, "", "k", "k", "l")), Payload: r.payload(), DelayMS: r.delayMS()}
	if r.oneIn(2) {
		e.MessageID = r.messageID()
		e.Replace = r.oneIn(2)
	}
	if r.oneIn(2) {
		e.Headers = replayWorkflow
	}
	switch r.below(30) {
	case 0, 1:
		e.OnlyIf = []byte("guard")
	case 2:
		e.Expects = true
		e.LastSeq = -1
	case 3:
		e.RetryAfterMS = 5
	case 4:
		e.DueMS = r.nowMS - 1000
	}
	return e
}

func (r *replay) newMove(p base.PartitionID) *timeline.Move {
	return &timeline.Move{Partition: p, Event: r.ref(p), DelayMS: r.delayMS(), Replace: r.oneIn(2), Payload: r.payload()}
}

func (r *replay) start() timeline.Start {
	s := timeline.Start{Rule: oneOf(r, timeline.StartEarliest, timeline.StartLatest, timeline.StartBehind)}
	if s.Rule == timeline.StartBehind {
		s.Behind.DueMS = r.nowMS - r.delayMS()
	}
	return s
}

func (r *replay) raise(level uint32) {
	r.apply(Header{Kind: KindRaiseFeature}, &RaiseFeature{Level: level})
}

func (r *replay) resend() { r.apply(r.last.Header, r.last.Body) }

func (r *replay) advance() {
	r.nowMS += oneOf[int64](r, 5000, 600_000, 90_000_000)
	r.apply(Header{Kind: KindAdvance, Timed: true}, nil)
}

func (r *replay) setPolicy() {
	r.apply(Header{Kind: KindSetPolicy}, &SetPolicy{Span: r.state.Descriptor.Span, Policy: base.TopicPolicy{
		Version: r.nextSerial(), Partitions: 2, KeyIndex: r.state.Policy.KeyIndex,
		DedupWindowMS:  oneOf[int64](r, 0, 500, base.WhilePending),
		MaxEventBytes:  oneOf[uint64](r, 0, 0, 0, 150),
		QuotaBytes:     oneOf[uint64](r, 0, 0, 1500, 6000),
		RetentionMS:    oneOf[int64](r, 0, 100, 100, 2000),
		RetentionBytes: oneOf[uint64](r, 0, 0, 2000),
		RetentionHard:  r.oneIn(5),
	}})
}

func (r *replay) publish() {
	b := timeline.Batch{Partition: r.partition()}
	for range 1 + r.below(3) {
		b.Events = append(b.Events, r.newEvent())
	}
	if r.oneIn(2) {
		b.Parts = []timeline.Part{{Request: r.requestID(), Events: uint32(len(b.Events)), Atomic: r.oneIn(2)}}
	}
	res := r.apply(Header{Kind: KindPublish}, &timeline.Publish{Batches: []timeline.Batch{b}})
	for _, published := range res.Published {
		r.remember(b.Partition, published.Position)
	}
}

// publishMany publishes half of the events that lie between two count checkpoints.
func (r *replay) publishMany() {
	events := slices.Repeat([]timeline.NewEvent{{DelayMS: r.delayMS()}}, 2048)
	r.apply(Header{Kind: KindPublish},
		&timeline.Publish{Batches: []timeline.Batch{{Partition: replayPartitions[0], Events: events}}})
}

func (r *replay) cancel() {
	p := r.partition()
	r.apply(r.request(KindCancel), &timeline.Cancel{Partition: p, Events: []timeline.Ref{r.ref(p)}, Force: r.oneIn(4)})
}

func (r *replay) move() {
	p := r.partition()
	for _, c := range r.apply(r.request(KindMove), r.newMove(p)).Changes {
		r.remember(p, c.Position)
	}
}

func (r *replay) settle() {
	b := timeline.SettleBatch{Partition: r.partition(), Group: r.group()}
	for range 1 + r.below(3) {
		d := r.delivery(b.Partition, b.Group)
		b.Generation = d.Generation
		if r.oneIn(3) {
			b.Acks = append(b.Acks, d.Position)
			b.Attempts = append(b.Attempts, d.Attempt)
			continue
		}
		b.Failures = append(b.Failures, timeline.Failure{
			Position: d.Position, Attempt: d.Attempt, Kind: timeline.FailureKind(1 + r.below(8)),
			DelayMS: r.delayMS(), Error: oneOf(r, "", "failed"), Member: uint64(r.below(8) / 7),
		})
	}
	s := &timeline.Settle{Batches: []timeline.SettleBatch{b}}
	r.apply(SettleHeader(s), s)
}

func (r *replay) assign() {
	p := r.partition()
	d := r.delivery(p, r.group())
	r.apply(Header{Kind: KindAssign}, &timeline.Assign{List: []timeline.Assignment{{
		GroupPartition: timeline.GroupPartition{Partition: p, Group: d.Group}, Position: d.Position,
		Generation: d.Generation, Attempt: d.Attempt - uint32(r.below(2)), Member: 2, LeftMS: r.delayMS(),
	}}})
}

func (r *replay) redrive() {
	op := &timeline.DeadLetterOp{Partition: r.partition(), Group: r.group(), Redrive: !r.oneIn(3)}
	g, _, err := timeline.ReadGroup(r.view, op.Partition, op.Group)
	r.check(err)
	switch r.below(3) {
	case 0:
		op.Numbers = []uint64{uint64(r.below(int(g.NextDead) + 1))}
	case 1:
		op.Replay = []base.Position{r.position(op.Partition)}
	case 2:
		op.Retry = new(r.position(op.Partition))
	}
	r.apply(Header{Kind: KindDeadLetters}, op)
}

func (r *replay) createGroup() { r.putGroup(r.group(), oneOf(r, timeline.Shared, timeline.Ordered)) }

func (r *replay) putGroup(id base.GroupID, mode timeline.Mode) {
	r.apply(Header{Kind: KindCreateGroup}, &timeline.CreateGroup{
		Group: id, Start: r.start(), Partitions: replayPartitions,
		Policy: timeline.Policy{
			Version: r.nextSerial(), Mode: mode, MaxAttempts: oneOf[uint32](r, 2, 5), MaxDeliveries: 4,
			Window: oneOf[uint32](r, 2, 6, 0), RetryLimit: oneOf[uint32](r, 0, 0, 0, 3),
			DeadRetentionMS: oneOf[int64](r, 0, 3000),
		},
	})
}

// changeGroup resets a group, or replaces it with a new one.
func (r *replay) changeGroup() {
	id := &r.groups[r.below(2)]
	c := &timeline.ChangeGroup{
		Group: *id, Partitions: replayPartitions, Delete: r.oneIn(5), To: r.start(), KeepWaiting: r.oneIn(2),
	}
	r.apply(Header{Kind: KindChangeGroup, Timed: true}, c)
	if c.Delete {
		*id += 2
		r.putGroup(*id, timeline.Ordered)
	}
}

func (r *replay) openGroup() {
	r.apply(Header{Kind: KindOpenGroup},
		&timeline.OpenGroup{Partitions: []timeline.GroupPartition{{Partition: r.partition(), Group: r.group()}}})
}

func (r *replay) sweep() {
	r.apply(Header{Kind: KindSweep, Timed: true}, &timeline.Sweep{Partitions: replayPartitions})
}

func (r *replay) item(p base.PartitionID) timeline.Item {
	it := timeline.Item{Partition: p}
	switch r.below(11) {
	case 0, 1:
		it.Publish = new(r.newEvent())
	case 2, 3:
		it.Cancel = new(r.ref(p))
		it.IfPending = !r.oneIn(4)
		it.IfUnfinished = it.IfPending && !r.oneIn(4)
	case 4:
		it.Move = r.newMove(p)
	case 5, 6, 7:
		it.Ack = new(r.delivery(p, r.group()))
	case 8:
		it.Decide = &timeline.Decision{Position: r.position(p), Skip: r.oneIn(2)}
		r.check(timeline.UndecidedEvents(r.view, p, r.nowMS, func(e *timeline.Event) bool {
			it.Decide.Position = e.Position
			return false
		}))
	default:
		it.Record = new(r.recordWrite(p, oneOf(r, timeline.ActionStep, timeline.ActionSignal)))
	}
	return it
}

func (r *replay) newAttempt() base.Attempt {
	return base.Attempt{Expires: base.TimestampAt(r.nowMS + 5000), Random: r.nextSerial()}
}

func (r *replay) prewrite() {
	w := &twophase.Prewrite{Attempt: r.newAttempt(), Implicit: r.oneIn(3), ReportOutcomes: r.oneIn(2)}
	w.Items = []timeline.Item{r.item(replayPartitions[0])}
	if r.oneIn(3) {
		second := r.item(r.partition())
		second.Index = 1
		w.Items = append(w.Items, second)
	}
	if timeline.ValidateItems(w.Items, MinLevel) != nil {
		return
	}
	w.Primary = w.Anchor()
	w.Parts = []twophase.Part{w.Part()}
	for _, response := range r.apply(r.request(KindPrewrite), w).Responses {
		if response.State == twophase.Prepared {
			r.prepared = append(r.prepared,
				twophase.Outcome{Attempt: w.Attempt, Anchor: w.Primary, Spans: []base.Span{w.Span()}, Last: true})
		}
	}
}

func (r *replay) resolve() {
	if len(r.prepared) == 0 {
		return
	}
	i := r.below(len(r.prepared))
	outcome := r.prepared[i]
	r.prepared = slices.Delete(r.prepared, i, i+1)
	if !r.oneIn(5) {
		outcome.Committed = base.TimestampAt(r.nowMS)
	}
	r.apply(Header{Kind: KindResolve}, &twophase.Resolve{Outcomes: []twophase.Outcome{outcome}})
}

// probe aborts an unknown attempt, and deletes the records of expired ones.
func (r *replay) probe() {
	r.apply(Header{Kind: KindProbe}, &twophase.Probe{Attempt: r.newAttempt(), Anchor: r.state.Descriptor.Span.Start})
	r.apply(Header{Kind: KindSweepAttempts, Timed: true}, &twophase.Sweep{})
}

func (r *replay) changeSchedule() {
	r.apply(r.request(KindChangeSchedule), &timeline.ChangeSchedule{
		Partition: replayPartitions[0], Name: oneOf(r, "k", "k", "l"), AwaitPlan: r.oneIn(5),
		Op: oneOf(r, timeline.PutSchedule, timeline.PutSchedule, timeline.PutSchedule, timeline.PutSchedule,
			timeline.PauseSchedule, timeline.ResumeSchedule, timeline.ResumeSchedule, timeline.DeleteSchedule),
		Definition: timeline.Definition{
			Rule: recur.Rule{EveryMS: oneOf[int64](r, 1000, 4000)}, Payload: r.payload(), NoOverlap: r.oneIn(4),
		},
	})
}

func (r *replay) plan() {
	p := replayPartitions[0]
	b := timeline.PlanBatch{Partition: p}
	_, err := timeline.ScanUnplanned(r.view, p, 0, r.nowMS, func(s *timeline.Schedule) bool {
		nextMS := (s.PlannedMS/s.Rule.EveryMS + 1) * s.Rule.EveryMS
		b.Steps = append(b.Steps, timeline.PlanStep{
			Name: s.Name, Version: s.Version, FromMS: s.PlannedMS, ToMS: nextMS, RunsMS: []int64{nextMS},
			Skipped: uint64(r.below(2)),
		})
		return true
	})
	r.check(err)
	r.apply(Header{Kind: KindPlan}, &timeline.Plan{ClockMS: r.nowMS - r.delayMS(), Batches: []timeline.PlanBatch{b}})
	schedules, err := timeline.ReadSchedules(r.view, p.Topic, 0, 1, r.nowMS, &timeline.ScheduleQuery{Limit: 2})
	r.check(err)
	for _, s := range schedules {
		r.remember(p, s.Pending)
	}
}

func (r *replay) recordWrite(p base.PartitionID, action timeline.RecordAction) timeline.RecordWrite {
	w := timeline.RecordWrite{
		Partition: p, Action: action, Name: oneOf(r, "x", "y"), HasValue: true, Value: r.payload(),
	}
	if action == timeline.ActionSignal {
		w.Event = r.ref(p)
		w.Sender = r.requestID()
		return w
	}
	d := r.delivery(p, r.group())
	w.Event.Position = d.Position
	w.Group = d.Group
	w.Generation = d.Generation
	w.Attempt = d.Attempt
	w.DurationMS = oneOf[int64](r, timeline.Forever, 0, 300, 5000)
	w.Awaited = []string{w.Name}
	w.Suspension = timeline.Suspension{
		Steps: uint32(r.below(3)), Signals: uint32(r.below(3)), Cancelling: r.oneIn(2),
		UntilMS: oneOf(r, 0, r.nowMS+2000),
	}
	return w
}

func (r *replay) writeRecords() {
	c := &timeline.WriteRecords{}
	for range 1 + r.below(3) {
		action := oneOf(r, timeline.ActionStep, timeline.ActionStep, timeline.ActionSleep, timeline.ActionWait,
			timeline.ActionSuspend, timeline.ActionProgress, timeline.ActionFinish, timeline.ActionSignal,
			timeline.ActionSuspendWorkflow, timeline.ActionCancel, timeline.ActionCancel)
		c.Writes = append(c.Writes, r.recordWrite(r.partition(), action))
	}
	r.apply(Header{Kind: KindRecords, Timed: true}, c)
}
