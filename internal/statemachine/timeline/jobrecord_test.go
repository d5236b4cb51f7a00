package timeline

import (
	"bytes"
	"cmp"
	"fmt"
	"maps"
	"math"
	"slices"
	"testing"

	"pgregory.net/rapid"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/test/fuzztest"
	"github.com/almanacdb/almanac/internal/test/property"
)

// delivered completes a write with the next delivery of the job at p.
func (w *waitingWorld) delivered(p base.Position, write RecordWrite) RecordWrite {
	e, _, err := ReadRetry(w.v, testPartition, 1, p)
	w.check(err)
	write.Partition, write.Event = testPartition, Ref{Position: p}
	if write.Action != ActionSignal {
		write.Group, write.Attempt = 1, max(write.Attempt, e.Deliveries+1)
		write.Generation = InRound(w.group().Generation, e.Round)
	}
	return write
}

func (w *waitingWorld) apply(write RecordWrite) Outcome {
	out, _, err := ApplyWriteRecords(w.env(),
		&WriteRecords{Writes: []RecordWrite{write}})
	w.check(err)
	return out[0]
}

func (w *waitingWorld) want(o Outcome, p base.Position, write RecordWrite) {
	w.t.Helper()
	if got := w.apply(w.delivered(p, write)); got != o {
		w.t.Fatalf("action %d on %q has the outcome %d, want %d", write.Action, write.Name, got, o)
	}
}

func (w *waitingWorld) job(ref Ref) JobView {
	page, err := ReadRecords(w.v, testPartition.Topic, w.nowMS,
		&RecordQuery{
			Group: 1, Jobs: []JobRef{{testPartition.Partition, ref}}, Entries: true, CountSignals: true, Attempts: true,
		},
		&budget{limit: math.MaxInt})
	w.check(err)
	return page.Jobs[0]
}

func (w *waitingWorld) deadLetterOp(op DeadLetterOp) Outcome {
	op.Partition, op.Group = testPartition, 1
	out, _, err := ApplyDeadLetterOp(w.env(), &op)
	w.check(err)
	return out[0]
}

// prewrite locks a step or a signal, and returns the function that commits it.
func (w *waitingWorld) prewrite(p base.Position, write RecordWrite) (commit func() Ended, err error) {
	return w.prewriteItem(Item{Record: new(w.delivered(p, write))})
}

func (w *waitingWorld) prewriteItem(it Item) (commit func() Ended, err error) {
	it.Partition = testPartition
	txn, err := Prepare(w.env(), []Item{it})
	w.check(err)
	if err := cmp.Or(txn.Locked(base.RequestID{}), txn.Rejected(base.RequestID{})); err != nil {
		return nil, err
	}
	by := base.Holder{Attempt: base.Attempt{Random: 1}, At: at(w.nowMS)}
	_, err = txn.Mark(by)
	return func() Ended {
		end := Ending{Env: w.env(), Attempt: by.Attempt, Committed: by.At}
		ended, _, err := end.In(base.PointSpan(keys.Partition(testPartition)))
		w.check(err)
		return ended[0]
	}, err
}

func (w *waitingWorld) wantNoRecords() {
	w.t.Helper()
	for range 3 {
		w.pass(2 * oneDayMS)
	}
	meta, _, err := newPartition(testPartition).readMeta(w.v)
	w.check(err)
	g := w.group()
	if n, size := w.records(keys.FamilyJob), meta.SignalBytes+g.RecordBytes+g.AttemptBytes; n > 0 || size > 0 {
		w.t.Fatalf("%d keys and %d bytes of records remain", n, size)
	}
}

// modelRecord is a job with steps. Unless it is a workflow, it has one wait for the signal "go".
type modelRecord struct {
	id                         string
	handle, now                base.Position
	ended                      JobStatus // 0 while the job is unfinished
	steps                      map[string]string
	result                     string
	endedMS, signalMS, untilMS int64
	decision                   Outcome
	suspended                  bool
	backoffMS                  int64
	failedMS                   []int64 // the ends of all failed attempts
	modelWorkflow
}

func (j *modelRecord) waitOutcome(nowMS int64) Outcome {
	switch {
	case j.decision != 0:
		return j.decision
	case j.signalMS != 0 && j.signalMS <= j.untilMS:
		return Signalled
	case j.untilMS <= nowMS:
		return Elapsed
	}
	return Waiting
}

func (j *modelRecord) decide(nowMS int64) Outcome {
	if o := j.waitOutcome(nowMS); o != Waiting {
		j.decision = o
	}
	return j.waitOutcome(nowMS)
}

func (j *modelRecord) status(nowMS int64) JobStatus {
	switch {
	case j.ended != 0:
		return j.ended
	case j.backoffMS > nowMS:
		return StatusBackoff
	case j.suspended && j.waitOutcome(nowMS) == Waiting, j.wakeMS > nowMS:
		return StatusSnoozed
	}
	return StatusReady
}

// compare checks the job under all its names, for as long as its record must exist.
func (j *modelRecord) compare(w *waitingWorld) {
	expired := j.endedMS != 0 && w.nowMS >= j.endedMS+w.policy.RetentionMS
	for _, ref := range []Ref{{MessageID: j.id}, {Position: j.handle}, {Position: j.now}} {
		got, steps := w.job(ref), map[string]string{}
		for _, e := range got.Steps {
			if e.State == EntryValue {
				steps[e.Name] = string(e.Value)
			}
		}
		same := got.Status == j.status(w.nowMS) && string(got.Result) == j.result && maps.Equal(steps, j.steps)
		var failedMS []int64
		for _, a := range got.Attempts {
			if a.Outcome.Failed() {
				failedMS = append(failedMS, a.EndedMS)
			}
		}
		same = same && slices.Equal(failedMS, j.failedMS[max(len(j.failedMS)-MaxFailedAttempts, 0):])
		same = same && (!j.workflow || j.matchesWorkflow(&got))
		if !same && !(expired && got.Status.Ended()) {
			w.t.Fatalf("at %d, %+v finds %+v, want %+v", w.nowMS, ref, got, j)
		}
	}
}

func TestRecordsMatchModel(outer *testing.T) {
	property.Check(outer, func(t *rapid.T) {
		w := newWaitingWorld(t, newView(outer), Policy{MaxAttempts: 1000, MaxDeliveries: 1000})
		begin := func(j *modelRecord) {
			*j = modelRecord{
				id: j.id, handle: j.handle, now: j.now, signalMS: j.signalMS, steps: map[string]string{},
				modelWorkflow: modelWorkflow{workflow: j.workflow, signals: j.signals},
			}
			w.want(Done, j.now, RecordWrite{Action: ActionProgress})
		}
		var jobs []*modelRecord
		for i := range 3 {
			j := &modelRecord{id: fmt.Sprint("job", i)}
			event := NewEvent{MessageID: j.id, DelayMS: 5}
			if rapid.Bool().Draw(t, "workflow") {
				j.workflow, event.Headers = true, workflowHeaders
			}
			published := w.publish(event)[0]
			if i > 0 {
				if i == 2 { // A signal follows its event through a move, and through the upgrade below.
					j.signals = []RecordWrite{{Action: ActionSignal, Name: "go", Sender: base.RequestID{Client: 2}}}
					w.want(Done, published.Handle, j.signals[0])
					j.signalMS = w.nowMS
				}
				event.DelayMS, event.Replace = 7, true
				published = w.publish(event)[0]
			}
			j.handle, j.now = published.Handle, published.Position
			w.pass(10)
			begin(j)
			if j.workflow && i > 0 {
				j.steps["#0"] = "started"
				w.want(Done, j.now, RecordWrite{Action: ActionStep, Name: "#0", Value: []byte("started")})
			}
			jobs = append(jobs, j)
		}
		w.workflows = true
		on := func(ended JobStatus, act func(*rapid.T, *modelRecord)) func(*rapid.T) {
			return func(t *rapid.T) {
				j := rapid.SampledFrom(jobs).Draw(t, "job")
				if j.ended != ended {
					t.Skip()
				}
				act(t, j)
				if ended == 0 && j.ended == StatusDead {
					j.failedMS = append(j.failedMS, w.nowMS)
				}
				if j.ended != ended && j.ended != 0 && j.ended != StatusDead {
					j.endedMS = w.nowMS
					refusal := Already
					if ended == StatusDead && j.ended == StatusCancelled {
						refusal = Dead // The dead letter remains.
					}
					w.want(refusal, j.now, RecordWrite{Action: ActionStep, Name: "late"})
					w.want(Already, j.now, RecordWrite{Action: ActionSignal, Name: "go too late"})
					j.wantLateSignalRejected(t, w)
				}
			}
		}
		signal := func(t *rapid.T, j *modelRecord) {
			if j.workflow {
				j.signalWorkflow(t, w)
				return
			}
			sentMS := rapid.SampledFrom([]int64{0, 1, j.untilMS, j.untilMS + 1, w.nowMS + oneDayMS}).Draw(t, "sent")
			want := Duplicate
			if j.signalMS == 0 {
				want = Done
				j.signalMS = min(cmp.Or(sentMS, w.nowMS), w.nowMS)
			}
			w.want(want, j.now, RecordWrite{Action: ActionSignal, Name: "go", SentMS: sentMS})
		}
		t.Repeat(map[string]func(*rapid.T){
			"": func(*rapid.T) {
				for _, j := range jobs {
					j.compare(w)
				}
			},
			"pass": func(t *rapid.T) { w.pass(rapid.SampledFrom([]int64{1, oneDayMS / 2, 3 * oneDayMS}).Draw(t, "ms")) },
			"step": on(0, func(t *rapid.T, j *modelRecord) {
				name, value := rapid.StringMatching("a{1,3}").Draw(t, "name"), fmt.Sprint(rapid.Int().Draw(t, "value"))
				step := RecordWrite{Action: ActionStep, Name: name, Value: []byte(value)}
				if j.workflow {
					step.KnownSignals = rapid.Ptr(rapid.Uint32Range(0, uint32(len(j.signals))), true).Draw(t, "known")
				}
				want := Duplicate
				if j.steps[name] == "" {
					want, j.steps[name] = j.stepOutcome(&step), value
					j.wakeMS = 0
				}
				w.want(want, j.now, step)
			}),
			"wait": on(0, func(t *rapid.T, j *modelRecord) {
				if j.workflow {
					j.suspendWorkflow(t, w)
					return
				}
				if j.untilMS == 0 {
					j.untilMS = w.nowMS + 4*oneDayMS
				}
				w.want(j.decide(w.nowMS), j.now, RecordWrite{Action: ActionWait, Name: "go", DurationMS: 4 * oneDayMS})
				if rapid.Bool().Draw(t, "overtaken") {
					signal(t, j)
				}
				w.want(Retrying, j.now, RecordWrite{Action: ActionSuspend, Awaited: []string{"go"}, DurationMS: Forever})
				j.suspended, j.backoffMS = true, 0
			}),
			"signal":            on(0, signal),
			"signal a dead job": on(StatusDead, signal),
			"cancel":            on(0, func(t *rapid.T, j *modelRecord) { j.cancel(t, w) }),
			"cancel a dead job": on(StatusDead, func(t *rapid.T, j *modelRecord) { j.cancel(t, w) }),
			"end a cleanup":     on(0, func(_ *rapid.T, j *modelRecord) { j.endCleanup(w) }),
			"restart":           on(0, func(t *rapid.T, j *modelRecord) { j.restart(t, w) }),
			"return":            on(0, func(t *rapid.T, j *modelRecord) { j.finishWorkflow(t, w) }),
			"rewind":            on(0, func(t *rapid.T, j *modelRecord) { j.rewind(t, w) }),
			"rewind a dead job": on(StatusDead, func(t *rapid.T, j *modelRecord) { j.rewind(t, w) }),
			"reuse an ID":       on(0, func(t *rapid.T, j *modelRecord) { j.reuseID(t, w) }),
			"reuse a dead ID":   on(StatusDead, func(t *rapid.T, j *modelRecord) { j.reuseID(t, w) }),
			"fail": on(0, func(_ *rapid.T, j *modelRecord) {
				w.answer(j.now, FailureNack)
				j.failedMS = append(j.failedMS, w.nowMS)
				j.suspended, j.backoffMS = false, w.nowMS+100*oneDayMS
				j.wakeMS = 0
			}),
			"end": on(0, func(t *rapid.T, j *modelRecord) {
				switch rapid.IntRange(0, 3).Draw(t, "how") {
				case 0:
					j.ended, j.result = StatusSucceeded, fmt.Sprint(w.nowMS)
					w.want(Done, j.now, RecordWrite{Action: ActionFinish, HasValue: true, Value: []byte(j.result)})
				case 1:
					j.ended = StatusSucceeded
					w.answer(j.now, 0)
				case 2:
					j.ended = StatusDead
					w.answer(j.now, FailureGiveUp)
					w.want(Dead, j.now, RecordWrite{Action: ActionStep, Name: "late"})
				case 3:
					j.ended = StatusCancelled
					w.cancel(Ref{MessageID: j.id}, true)
				}
			}),
			"redrive": on(StatusDead, func(t *rapid.T, j *modelRecord) {
				stale := w.delivered(j.now, RecordWrite{Action: ActionStep, Name: "stale"})
				w.deadLetterOp(DeadLetterOp{Retry: &j.now})
				j.ended, j.wakeMS = 0, 0
				j.suspended, j.backoffMS = false, 0
				if o := w.apply(stale); o != Expired {
					t.Fatalf("a step of the earlier round has the outcome %d", o)
				}
			}),
			"purge": on(StatusDead, func(_ *rapid.T, j *modelRecord) {
				numbers, err := newPartition(testPartition).copies(w.v, 1, j.now.Seq)
				w.check(err)
				w.deadLetterOp(DeadLetterOp{Numbers: numbers})
				j.ended = StatusFinished
			}),
			"replay": on(StatusSucceeded, func(t *rapid.T, j *modelRecord) {
				if w.deadLetterOp(DeadLetterOp{Replay: []base.Position{j.now}}) != Retrying {
					return
				}
				got := w.job(Ref{Position: j.now})
				if got.Status != StatusReady || len(got.Steps) > 0 {
					t.Fatalf("the replayed job is %+v", got)
				}
				// Another job can keep the event beyond the retention of its signals.
				if len(got.Signals) == 0 && w.nowMS >= j.endedMS+w.policy.RetentionMS {
					j.signalMS, j.signals = 0, nil
				}
				begin(j)
			}),
		})
		w.records(keys.FamilyJob)
		w.check(ApplyChangeGroup(w.env(), &ChangeGroup{
			Group: 1, Delete: rapid.Bool().Draw(t, "delete"), To: Start{Rule: StartLatest},
			Partitions: []base.PartitionID{testPartition},
		}))
		for number := range w.group().NextDead {
			w.deadLetterOp(DeadLetterOp{Numbers: []uint64{number}})
		}
		w.wantNoRecords()
	})
}

func TestNewStepResetsTheCountsOfItsJob(t *testing.T) {
	w := newWaitingWorld(t, newView(t), Policy{MaxAttempts: 2, MaxDeliveries: 3})
	p := w.publish(NewEvent{})[0].Position
	for i := range 30 { // Only the leader has counted the first two deliveries.
		w.want(Done, p, RecordWrite{Action: ActionStep, Name: fmt.Sprint(i), Attempt: 3})
		if e, _, _ := ReadRetry(w.v, testPartition, 1, p); e.Taken() != 0 || int(e.Deliveries) != 2+i {
			t.Fatalf("after step %d, the entry is %+v", i, e)
		}
		w.answer(p, FailureNack)
	}
	w.want(Duplicate, p, RecordWrite{Action: ActionStep, Name: "0"})
	w.answer(p, FailureNack)
	if got := w.job(Ref{Position: p}); got.Status != StatusDead {
		t.Errorf("a repeated step has reset the counts: %+v", got)
	}
}

func TestRecordRejectsEntriesBeyondItsLimits(t *testing.T) {
	w := newWaitingWorld(t, newView(t), Policy{})
	for size, count := range map[int]int{0: MaxEntries, MaxValueBytes: MaxRecordBytes / MaxValueBytes} {
		p := w.publish(NewEvent{})[0].Position
		for i := range count {
			w.want(Done, p, RecordWrite{Action: ActionStep, Name: fmt.Sprint(i), Value: make([]byte, size)})
		}
		w.want(OverLimit, p, RecordWrite{Action: ActionStep, Name: "more", Value: []byte{1}})
		w.want(Done, p, RecordWrite{Action: ActionFinish, HasValue: true, Value: []byte{1}})
	}
	w.wantNoRecords()
}

func TestRecordsCountAgainstSizeLimitsButAreNeverRejected(t *testing.T) {
	w := newWaitingWorld(t, newView(t), Policy{})
	w.policy = base.TopicPolicy{Partitions: 1, QuotaBytes: 25_000, RetentionBytes: 25_000}
	jobs := w.publish(make([]NewEvent, 4)...)
	for i, job := range jobs {
		w.want(Done, job.Position, RecordWrite{Action: ActionStep, Name: "a", Value: make([]byte, 10_000)})
		if i > 0 {
			w.want(Done, job.Position, RecordWrite{Action: ActionFinish})
		}
	}
	if got := w.publish(NewEvent{Payload: []byte("p")})[0]; got.Outcome != OutcomeRejected {
		t.Errorf("the quota ignores the records: %+v", got)
	}
	w.pass(1)
	for i, kept := range []int{1, 0, 0, 1} {
		if got := w.job(Ref{Position: jobs[i].Position}); len(got.Steps) != kept {
			t.Errorf("job %d has %d steps, want %d", i, len(got.Steps), kept)
		}
	}
}

func TestRecordOutlivesAnAckInAnIdleRange(t *testing.T) {
	w := newWaitingWorld(t, newView(t), Policy{})
	p := w.publish(NewEvent{})[0].Position
	w.want(Done, p, RecordWrite{Action: ActionStep, Name: "a"})
	w.answer(p, 0) // The ack has no time, and may have come days after the last command.
	w.pass(3 * oneDayMS)
	if got := w.job(Ref{Position: p}); got.Status != StatusSucceeded {
		t.Errorf("the job is %+v", got)
	}
}

func TestTransactionalStepIsStoredAlthoughItsJobDies(t *testing.T) {
	w := newWaitingWorld(t, newView(t), Policy{})
	p := w.publish(NewEvent{})[0].Position
	step := RecordWrite{Action: ActionStep, Name: "charge"}
	commit, err := w.prewrite(p, step)
	w.check(err)
	w.want(Locked, p, step)
	w.answer(p, FailureGiveUp)
	commit()
	w.deadLetterOp(DeadLetterOp{Retry: &p})
	if _, err := w.prewrite(p, step); err == nil || fault.As(err).Item.Result != uint8(Duplicate) {
		t.Errorf("the second transaction returns %v", err)
	}
}

func TestTimeoutWaitsForLockedSignal(t *testing.T) {
	w := newWaitingWorld(t, newView(t), Policy{})
	p := w.publish(NewEvent{})[0].Position
	wait := RecordWrite{Action: ActionWait, Name: "paid", DurationMS: 10}
	w.want(Waiting, p, wait)
	commit, err := w.prewrite(p, RecordWrite{Action: ActionSignal, Name: "paid"})
	w.check(err)
	w.pass(20)
	w.want(Locked, p, wait)
	commit()
	w.want(Signalled, p, wait)
}

func TestSignalBeatsALaterTimeoutUnlessThatIsStored(t *testing.T) {
	w := newWaitingWorld(t, newView(t), Policy{})
	p := w.publish(NewEvent{})[0].Position
	wait := func(name string) RecordWrite { return RecordWrite{Action: ActionWait, Name: name, DurationMS: 10} }
	untilMS := w.nowMS + 10
	for _, name := range []string{"in time", "late", "undated", "stored"} {
		w.want(Waiting, p, wait(name))
	}
	w.pass(20)
	w.want(Elapsed, p, wait("stored"))
	for _, c := range []struct {
		name   string
		sentMS int64
		want   Outcome
	}{
		{"undated", 0, Elapsed}, {"late", untilMS + 1, Elapsed}, {"in time", untilMS, Signalled}, {"stored", 1, Elapsed},
	} {
		commit, err := w.prewrite(p, RecordWrite{Action: ActionSignal, Name: c.name, SentMS: c.sentMS})
		w.check(err)
		commit()
		w.want(c.want, p, wait(c.name))
	}
}

func sampleRecordEncodings() map[string][]byte {
	r := &jobRecord{
		position: pos(5, 9), handle: pos(3, 7), messageID: "id", entries: 1, nameBytes: 2, valueBytes: 3,
		progress: []byte("p"), wakeMS: 4, outcome: StatusSucceeded, hasResult: true, result: []byte("r"), endedMS: 6,
	}
	return map[string][]byte{
		"record": appendRecord(nil, r),
		"entry": appendEntry(nil, &Entry{
			Number: 2, State: EntryWaiting, AtMS: 3, UntilMS: 5, Value: []byte("v"), Sender: base.RequestID{Client: 6},
		}),
		"workflow":        appendRecord(nil, &jobRecord{checkMS: 1, cancelling: true}),
		"restarted":       appendRecord(nil, &jobRecord{checkMS: 1, wakesOnChange: true, carried: 300}),
		"start":           appendEntry(nil, &Entry{State: EntryValue, Start: []byte("s")}),
		"key of a record": newPartition(testPartition).recordKey(2, r.position),
		"key of an entry": newPartition(testPartition).entryKey(2, r.position, "name"),
		"key by time":     newPartition(testPartition).timeKey(2, r),
		"group":           appendGroup(nil, &Group{Start: StartEarliest, KeptBytes: 2, RecordBytes: 3}),
		"meta":            appendMeta(nil, &Stats{SignalBytes: 2}),

		"attempts": appendRecord(nil, &jobRecord{
			checkMS: 1, onlyAttempts: true,
			attempts: attemptHistory{12, 300, Attempt{Execution{4, 5, "w"}, AttemptSnoozed, ""}},
		}),
		"failed attempt":      appendFailedAttempt(nil, &Attempt{Execution{4, 5, "w"}, AttemptLost, "e"}),
		"key of an attempt":   newPartition(testPartition).attemptKey(2, r.position, 13),
		"group with attempts": appendGroup(nil, &Group{Start: StartEarliest, RecordBytes: 3, AttemptBytes: 2}),
	}
}

func TestRecordEncodingsAreStable(t *testing.T) {
	fuzztest.Golden(t, "testdata/records.txt", "add a new format, and keep reading this one", false,
		sampleRecordEncodings())
}

func FuzzDecodeJobRecords(f *testing.F) {
	for _, b := range sampleRecordEncodings() {
		f.Add(b)
	}
	f.Fuzz(func(t *testing.T, b []byte) {
		r, err := decodeRecord(pos(5, 9), b)
		wantCorrupt(t, err)
		if err == nil && !bytes.Equal(appendRecord(nil, r), b) {
			t.Errorf("%x is the record %+v", b, r)
		}
		e, err := decodeEntry("name", b)
		wantCorrupt(t, err)
		if err == nil && !bytes.Equal(appendEntry(nil, e), b) {
			t.Errorf("%x is the entry %+v", b, e)
		}
		a, err := decodeFailedAttempt(pos(5, 9), b)
		wantCorrupt(t, err)
		if err == nil && !bytes.Equal(appendFailedAttempt(nil, &a), b) {
			t.Errorf("%x is the attempt %+v", b, a)
		}
		if e, ok := decodeTimeEntry(b); ok && e.ms <= 0 {
			t.Errorf("%x has the time %d", b, e.ms)
		}
		wantCorrupt(t, CheckRecord(testPartition, keys.FamilyJob, b, nil))
	})
}

func TestIDNamesTheSameEventForSignalsAndResults(t *testing.T) {
	w := newWaitingWorld(t, newView(t), Policy{})
	w.policy = base.TopicPolicy{DedupWindowMS: base.WhilePending}
	name := Ref{MessageID: "a"}
	expect := func(p base.Position, status JobStatus, outcome Outcome) {
		t.Helper()
		signal := RecordWrite{Partition: testPartition, Action: ActionSignal, Event: name, Name: fmt.Sprint(w.nowMS)}
		if job, got := w.job(name), w.apply(signal); job.Position != p || job.Status != status || got != outcome {
			t.Fatalf("the job is %+v, and a signal has the outcome %d", job, got)
		}
	}
	both := w.publish(NewEvent{MessageID: "a"}, NewEvent{MessageID: "a"})
	older, newer := both[0].Position, both[1].Position
	expect(newer, StatusReady, Done)
	w.answer(older, FailureSnooze)
	w.want(Done, newer, RecordWrite{Action: ActionFinish})
	w.pass(oneDayMS)
	expect(newer, StatusSucceeded, Already)
	w.reset(Start{Rule: StartEarliest}, false)
	expect(newer, StatusReady, Done)
	_, err := ApplyCancel(w.env(),
		&Cancel{Partition: testPartition, Events: []Ref{{Position: newer}}})
	w.check(err)
	w.pass(1)
	expect(newer, StatusCancelled, Already)
}

func TestJobThatSucceedsLosesItsDeadLetter(t *testing.T) {
	w := newWaitingWorld(t, newView(t), Policy{})
	p := w.publish(NewEvent{})[0].Position
	w.answer(p, FailureGiveUp)
	w.deadLetterOp(DeadLetterOp{Replay: []base.Position{p}})
	w.want(Done, p, RecordWrite{Action: ActionFinish})
	if o := w.deadLetterOp(DeadLetterOp{Retry: &p}); o != NotFound || w.group().Dead > 0 {
		t.Errorf("a redrive has the outcome %d in the group %+v", o, w.group())
	}
}
