package timeline

import (
	"cmp"
	"fmt"
	"slices"
	"testing"

	"pgregory.net/rapid"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
	"github.com/almanacdb/almanac/internal/test/property"
)

const oneDayMS = 24 * 3600 * 1000

// waitingWorld applies commands to one partition and group, at WaitingLevel.
type waitingWorld struct {
	t      rapid.TB
	v      storage.View
	nowMS  int64
	policy base.TopicPolicy
	lead   base.Lead

	workflows bool   // the range has reached UnreadSignalsLevel
	level     uint32 // overrides the feature level unless it is 0
	senders   uint64 // the number of requests that have sent signals
}

func newWaitingWorld(t rapid.TB, v storage.View, policy Policy) *waitingWorld {
	w := &waitingWorld{t: t, v: v, nowMS: 1000, policy: base.TopicPolicy{DedupWindowMS: 1000, RetentionMS: oneDayMS}}
	w.check(ApplyCreateGroup(testEnv(v, at(w.nowMS), nil), &CreateGroup{
		Group: 1, Start: Start{Rule: StartEarliest}, Policy: policy, Partitions: []base.PartitionID{testPartition},
	}))
	return w
}

func (w *waitingWorld) env() Env {
	level := uint32(WaitingLevel)
	if w.workflows {
		level = UnreadSignalsLevel
	}
	return NewEnv(w.v, at(w.nowMS), &w.policy, cmp.Or(w.level, level), true).WithLead(w.lead)
}

func (w *waitingWorld) check(err error) {
	w.t.Helper()
	if err != nil {
		w.t.Fatal(err)
	}
}

func (w *waitingWorld) group() Group {
	g, _, err := ReadGroup(w.v, testPartition, 1)
	w.check(err)
	return g
}

func (w *waitingWorld) publish(events ...NewEvent) []Published {
	out, err := ApplyPublish(w.env(), at(w.nowMS),
		&Publish{Batches: []Batch{{Partition: testPartition, Events: events}}})
	w.check(err)
	return out
}

// answer fails the next delivery of an event for 100 days, or acks it if the kind is 0.
func (w *waitingWorld) answer(p base.Position, kind FailureKind) {
	e, _, err := ReadRetry(w.v, testPartition, 1, p)
	w.check(err)
	b := SettleBatch{Partition: testPartition, Group: 1, Generation: InRound(w.group().Generation, e.Round)}
	if kind == 0 {
		b.Acks, b.Attempts = []base.Position{p}, []uint32{e.Deliveries + 1}
	} else {
		b.Failures = []Failure{{Position: p, Kind: kind, Attempt: e.Deliveries + 1, DelayMS: 100 * oneDayMS}}
	}
	_, err = ApplySettle(w.env(), &Settle{Batches: []SettleBatch{b}})
	w.check(err)
}

// pass advances the clock, and sweeps for as long as a leader would.
func (w *waitingWorld) pass(ms int64) {
	w.nowMS += ms
	for range 1000 {
		next, err := NextSweep(w.v, testPartition, WaitingLevel, &w.policy, w.nowMS, w.lead)
		w.check(err)
		if next == 0 || next > w.nowMS {
			return
		}
		_, err = ApplySweep(w.env(),
			&Sweep{Partitions: []base.PartitionID{testPartition}})
		w.check(err)
	}
	w.t.Fatal("the sweeps do not end")
}

func (w *waitingWorld) reset(to Start, keep bool) ResetEffect {
	e, _, err := ReadReset(w.v, testPartition, 1, w.nowMS, &to)
	w.check(err)
	w.check(ApplyChangeGroup(w.env(),
		&ChangeGroup{Group: 1, To: to, KeepWaiting: keep, Partitions: []base.PartitionID{testPartition}}))
	return e
}

// records counts a family's records, and checks that a restore would accept them.
func (w *waitingWorld) records(f keys.Family) (n int) {
	prefix := slices.Clone(newPartition(testPartition).prefix(f))
	w.check(searchBackwards(w.v, prefix, func(suffix []byte) (bool, error) {
		value, _, err := w.v.Get(slices.Concat(prefix, suffix))
		w.check(err)
		n++
		return false, CheckRecord(testPartition, f, suffix, value)
	}))
	return n
}

// Every name of an unfinished job finds it, and nothing remains once all jobs have ended.
func TestUnfinishedJobsKeepTheirNames(outer *testing.T) {
	type job struct {
		id          string
		handle, now base.Position
	}
	property.Check(outer, func(t *rapid.T) {
		w := newWaitingWorld(t, newView(outer), Policy{Window: rapid.SampledFrom([]uint32{12, 1000}).Draw(t, "window")})
		names := func(j job) []Ref { return []Ref{{MessageID: j.id}, {Position: j.handle}, {Position: j.now}} }
		var jobs []job
		for i := range 10 {
			id := fmt.Sprint("job-", i)
			p := w.publish(NewEvent{MessageID: id, DelayMS: rapid.Int64Range(1000, 9*oneDayMS).Draw(t, "delay")})[0]
			if rapid.Bool().Draw(t, "move") {
				moved, err := ApplyMove(w.env(), at(w.nowMS),
					&Move{Partition: testPartition, Event: Ref{MessageID: id}, DelayMS: oneDayMS})
				w.check(err)
				p.Position = moved.Position
			}
			jobs = append(jobs, job{id, p.Handle, p.Position})
		}
		kinds := []FailureKind{FailureSnooze, FailureNack, FailureAside, FailureGiveUp}
		for len(jobs) > 0 {
			for range 5 {
				w.answer(rapid.SampledFrom(jobs).Draw(t, "failed").now, rapid.SampledFrom(kinds).Draw(t, "kind"))
			}
			w.pass(rapid.Int64Range(0, 20).Draw(t, "days") * oneDayMS)
			w.records(keys.FamilyRetry)
			w.records(keys.FamilyDead)
			for _, j := range jobs {
				for _, name := range names(j) {
					if f, ok, err := Find(w.v, testPartition, w.nowMS, &name); !ok || f.Position != j.now {
						t.Fatalf("%+v finds %+v, %v; want %+v", name, f, err, j)
					}
				}
			}
			name := rapid.SampledFrom(names(jobs[0])).Draw(t, "name")
			c, err := ApplyCancel(w.env(),
				&Cancel{Partition: testPartition, Events: []Ref{name}})
			if err != nil || c[0].Position != jobs[0].now || c[0].Result > ResultDelivered {
				t.Fatalf("cancelling %+v returns %+v, %v", name, c, err)
			}
			jobs = jobs[1:]
		}
		for n := range w.group().NextDead {
			_, _, err := ApplyDeadLetterOp(w.env(),
				&DeadLetterOp{Partition: testPartition, Group: 1, Numbers: []uint64{n}})
			w.check(err)
		}
		w.pass(100 * oneDayMS)
		for _, f := range []keys.Family{keys.FamilyTimeline, keys.FamilyMessageID, keys.FamilyRetry, keys.FamilyDead} {
			if n := w.records(f); n != 0 || w.group().KeptBytes != 0 {
				t.Errorf("%d records of family %x remain, and the group is %+v", n, f, w.group())
			}
		}
	})
}

func TestExpiredIDOfUnfinishedJobDoesNotDeduplicate(t *testing.T) {
	w := newWaitingWorld(t, newView(t), Policy{})
	for range 3 {
		if p := w.publish(NewEvent{MessageID: "a"})[0]; p.Outcome != OutcomePublished {
			t.Fatalf("the outcome is %v", p.Outcome)
		}
		w.pass(oneDayMS)
	}
}

// snoozeEveryOther publishes 2n events, snoozes half of them, and acks the rest.
func (w *waitingWorld) snoozeEveryOther(n int) {
	for i := range n {
		p := w.publish(NewEvent{MessageID: fmt.Sprint(i), Payload: make([]byte, 256)}, NewEvent{})
		w.answer(p[0].Position, FailureSnooze)
		w.answer(p[1].Position, 0)
	}
}

func TestRetentionPassesWaitingJobs(t *testing.T) {
	w := newWaitingWorld(t, newView(t), Policy{})
	w.snoozeEveryOther(100)
	w.pass(2 * oneDayMS)
	if n := w.records(keys.FamilyTimeline); n != 0 || w.group().Retrying != 100 {
		t.Fatalf("%d events remain, and the group is %+v", n, w.group())
	}
	w.policy.QuotaBytes = 100 * 256
	if p := w.publish(NewEvent{Payload: []byte("x")})[0]; p.Outcome != OutcomeRejected {
		t.Errorf("the quota ignores the copies: %+v", p)
	}
}

func TestResetReportsOrKeepsWaitingJobs(t *testing.T) {
	for _, c := range []struct {
		to   Start
		keep bool
		kept int
		want WaitingEffect
	}{
		{Start{Rule: StartLatest}, false, 0, WaitingEffect{Dropped: 5}},
		{Start{Rule: StartLatest}, true, 5, WaitingEffect{Dropped: 5}},
		{Start{Rule: StartEarliest}, false, 3, WaitingEffect{Woken: 2}},
		{Start{Rule: StartEarliest}, true, 3, WaitingEffect{Woken: 2}},
		{Start{Rule: StartBehind, Behind: pos(1000, 1)}, false, 2, WaitingEffect{Dropped: 1, Woken: 2}},
	} {
		w := newWaitingWorld(t, newView(t), Policy{})
		w.snoozeEveryOther(3) // Only copies of these remain.
		w.pass(2 * oneDayMS)
		w.snoozeEveryOther(2)
		got := w.reset(c.to, c.keep).WaitingEffect
		if got != c.want || int(w.group().Retrying) != c.kept || w.records(keys.FamilyRetry) != 2*c.kept {
			t.Errorf("%+v: the effect is %+v, and the group is %+v", c.to, got, w.group())
		}
	}
}

func TestBlockedJobsSurviveResetAndDoNotStopRetention(t *testing.T) {
	for _, heads := range []int{1, 100} { // without and with indexes
		for _, reset := range []bool{false, true} {
			w := newWaitingWorld(t, newView(t), Policy{Mode: Ordered})
			for i := range heads {
				key := fmt.Append(nil, i)
				p := w.publish(NewEvent{OrderingKey: key}, NewEvent{OrderingKey: key, MessageID: string(key)}, NewEvent{})
				w.answer(p[0].Position, FailureSnooze)
				w.answer(p[2].Position, 0)
			}
			w.publish(NewEvent{OrderingKey: []byte("not blocked")})
			remaining := 1
			if reset {
				remaining = 0
				if e := w.reset(Start{Rule: StartLatest}, true); int(e.Dropped) != 2*heads || e.Skipped != e.Dropped+1 {
					t.Errorf("the effect is %+v", e)
				}
			}
			w.pass(2 * oneDayMS)
			if n := w.records(keys.FamilyTimeline); n != remaining || int(w.group().Retrying) != 2*heads {
				t.Errorf("reset %v: %d events remain, and the group is %+v", reset, n, w.group())
			}
			if _, ok, err := Find(w.v, testPartition, w.nowMS, &Ref{MessageID: "0", AnyKey: true}); !ok {
				t.Errorf("reset %v: the blocked job has lost its ID: %v", reset, err)
			}
		}
	}
}

func TestReadyTimeIgnoresJobsThatCannotRun(t *testing.T) {
	for _, behind := range []int{1, 100} { // without and with indexes
		w := newWaitingWorld(t, newView(t), Policy{Mode: Ordered})
		wantReady := func(ms int64) {
			t.Helper()
			s, err := ReadSurvey(w.v, base.PointSpan(keys.Partition(testPartition)), w.nowMS)
			if got := s.Groups[1]; err != nil || got.ReadyMS != ms || got.OldestMS != 1000 {
				t.Errorf("the backlog is %+v, %v; want it ready at %d", got, err, ms)
			}
		}
		keyed := NewEvent{OrderingKey: []byte("k")}
		w.answer(w.publish(keyed)[0].Position, FailureSnooze)
		for range behind {
			w.answer(w.publish(keyed)[0].Position, FailureAside)
		}
		w.publish(slices.Repeat([]NewEvent{keyed}, 2*maxBlockedJobs)...)
		wantReady(1000 + 100*oneDayMS)
		w.pass(500)
		w.publish(NewEvent{})
		wantReady(1500)
	}
}

func TestTransactionCancelsWaitingJob(t *testing.T) {
	for _, commits := range []bool{false, true} {
		w := newWaitingWorld(t, newView(t), Policy{})
		p := w.publish(NewEvent{MessageID: "a"})[0].Position
		w.answer(p, FailureNack)
		w.check(prepare(t, w.v, 1, 1, Item{Cancel: &Ref{MessageID: "a"}, IfPending: true, IfUnfinished: true}))
		if held, err := Held(w.v, testPartition, 1, p); !held {
			t.Errorf("the job can start while the transaction commits: %v", err)
		}
		want(t, prepare(t, w.v, 2, 2, Item{Ack: &Ack{Group: 1, Position: p}}), fault.Locked)
		if commits {
			commit(t, w.v, 1)
		} else {
			end(t, w.v, 1, 0)
		}
		f, _, err := Find(w.v, testPartition, w.nowMS, &Ref{Position: p})
		if err != nil || f.Flags.Withdrawn() != commits || (w.group().Retrying == 0) != commits {
			t.Errorf("commit %v: the event is %+v, %v", commits, f, err)
		}
	}
}
