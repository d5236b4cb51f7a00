package dispatch

import (
	"math"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

func (f *fixture) times() Times { return Times{Mono: f.now, OracleMS: f.nowMS, ClockMS: 1000} }

// openAs opens a session of an identified member in partition 0.
func (f *fixture) openAs(id uint64, m wire.Member, granted uint64) {
	f.t.Helper()
	must(f.t, f.d.Open(f.now, f.e, SessionID{1, id}, modelParts[:1], 1))
	must(f.t, f.d.Adopt(f.times(), f.e, SessionID{1, id}, m, nil))
	f.tell(id, SessionUpdate{Granted: granted})
}

// commitAssignments applies the pending assignments, as a leader with the given oracle time does.
func (f *fixture) commitAssignments(nowMS int64) {
	f.t.Helper()
	for c := f.d.Recording(f.now, nowMS); c != nil; c = f.d.Recording(f.now, nowMS) {
		b := f.e.NewBatch(true)
		must(f.t, timeline.ApplyAssign(b, &c.Assign))
		must(f.t, b.Commit(false))
		f.d.RecordingDone(c, true)
	}
}

func (f *fixture) inFlight() uint32 { return f.d.DeliveryStatus(modelParts[0], 1).InFlight }

// A leader that has just restarted does not know the time yet.
func TestDeadlineSurvivesALeaderWithoutTime(t *testing.T) {
	f := newFixture(t, Options{}, timeline.Policy{AckDeadlineMS: 60_000})
	f.due(0, 1)
	f.openAs(1, wire.Member{ID: 5, Kind: timeline.PollingMember}, 1)
	f.pump()
	f.d.Yield(f.now)
	f.commitAssignments(0)
	f.d, f.nowMS = New(Options{}), 1_800_000_000_000
	must(t, f.d.Resume(f.times(), f.e, modelParts))
	if f.expire(59 * time.Second); f.inFlight() != 1 {
		t.Fatal("the delivery has ended before its deadline")
	}
	if f.expire(time.Second); f.inFlight() != 0 {
		t.Error("the delivery has outlived its deadline")
	}
}

// While a range cannot commit, the deliveries of an ordered group stay unsent.
func TestSessionWithUnsentDeliveriesIsNotStalled(t *testing.T) {
	f := newFixture(t, Options{}, timeline.Policy{Mode: timeline.Ordered, AckDeadlineMS: 1000})
	f.keyed("a")
	f.openAs(1, wire.Member{ID: 5}, 1)
	f.openGroup()
	f.send()
	f.openAs(2, wire.Member{ID: 6}, 1)
	if f.expire(5 * time.Second); f.inFlight() != 1 {
		t.Error("the delivery has failed, but will still be sent")
	}
}

// The job has only just started, and its member has yet to find the next leader.
func TestLimitPerKeyHoldsThroughACrash(t *testing.T) {
	f := newFixture(t, Options{}, timeline.Policy{KeyInFlight: 1})
	f.keyed("a")
	f.openAs(1, roaming, 1)
	sent := f.send()
	f.commitAssignments(f.nowMS)
	if len(positions(sent[1])) != 1 {
		t.Fatalf("the first member has received %v", sent[1])
	}
	f.changeLeader()
	f.keyed("a")
	f.openAs(2, wire.Member{ID: roaming.ID + 1}, 2)
	sent = f.send()
	f.commitAssignments(f.nowMS)
	if len(sent[2]) != 0 {
		t.Errorf("the second member has received %v, although the key is in use", positions(sent[2]))
	}
}

func TestDeliveryKeepsTheDeadlineThatItWasSentWith(t *testing.T) {
	f := newFixture(t, Options{}, timeline.Policy{AckDeadlineMS: 60_000})
	f.due(0, 1)
	f.open(1, 1, modelParts[0])
	f.send()
	createGroup(t, f.e, 1, timeline.Policy{Version: 1, AckDeadlineMS: 1000}, modelParts...)
	must(t, f.d.Changed(f.e, &command.GroupChange{Partition: modelParts[0], Group: 1}))
	f.tell(1, SessionUpdate{Taken: math.MaxUint64})
	if f.expire(2 * time.Second); f.inFlight() != 1 {
		t.Error("the new policy has shortened the deadline")
	}
}

func TestSilentGatewayKeepsOnlyTheEventsThatItHasReported(t *testing.T) {
	f := newFixture(t, Options{}, timeline.Policy{AckDeadlineMS: 60_000})
	f.due(0, 3)
	f.openAs(1, wire.Member{ID: 5, Kind: timeline.PollingMember}, 3)
	f.send()
	f.tell(1, SessionUpdate{Granted: 3, Taken: 1})
	if f.d.Expire(f.now.Add(10*time.Second), func(Batch) {}); f.inFlight() != 1 {
		t.Errorf("%d events are in flight, but only one has reached a client", f.inFlight())
	}
}

func TestDetachReturnsTheEventsOfUnansweredPolls(t *testing.T) {
	f := newFixture(t, Options{}, timeline.Policy{AckDeadlineMS: 60_000})
	f.due(0, 3)
	f.openAs(1, wire.Member{ID: 5, Kind: timeline.PollingMember}, 3)
	f.send()
	f.tell(1, SessionUpdate{Granted: 3, Taken: 3})
	if f.d.Detach(f.now, SessionID{1, 1}, []wire.Numbers{{From: 1, To: 3}}, 3); f.inFlight() != 1 {
		t.Errorf("%d events are in flight, but only one has reached a client", f.inFlight())
	}
}

// The leader crashes before it has deleted the assignment.
func TestRepeatedAckDeletesItsAssignment(t *testing.T) {
	for _, round := range []uint16{0, timeline.AnyRound} {
		repeatAck(t, round)
	}
}

func repeatAck(t *testing.T, round uint16) {
	f := newFixture(t, Options{}, timeline.Policy{Mode: timeline.Ordered})
	f.keyed("a")
	f.openAs(1, wire.Member{ID: 5}, 1)
	f.openGroup()
	f.send()
	f.commitAssignments(0)
	list, err := timeline.Assignments(f.e, modelParts[0])
	must(t, err)
	for range 2 { // like the ack of a cancelled event, the second has no other effect
		b := f.e.NewBatch(true)
		_, err := timeline.ApplySettle(eventEnv(b, 1000), &timeline.Settle{Batches: []timeline.SettleBatch{{
			Partition: modelParts[0], Group: 1, Generation: timeline.InRound(list[0].Generation, round),
			Acks: []base.Position{list[0].Position}, Attempts: []uint32{list[0].Attempt},
		}}})
		must(t, err)
		must(t, b.Commit(false))
	}
	if list, err = timeline.Assignments(f.e, modelParts[0]); len(list) > 0 || err != nil {
		t.Errorf("round %d: the assignments are %v, %v", round, list, err)
	}
}

func TestDeliveryThatNoClientIsKnownToHaveDoesNotFail(t *testing.T) {
	f := newFixture(t, Options{}, timeline.Policy{AckDeadlineMS: 60_000})
	f.due(0, 1)
	f.openAs(1, wire.Member{ID: 5, Kind: timeline.PollingMember}, 1)
	f.send()
	f.d.Yield(f.now)
	f.commitAssignments(0)
	f.d = New(Options{})
	must(t, f.d.Resume(f.times(), f.e, modelParts))
	for _, after := range []time.Duration{10 * time.Second, 2 * time.Minute} {
		f.d.Expire(f.now.Add(after), func(Batch) {})
	}
	if s := f.d.Reports(); s == nil || s.Batches[0].Failures[0].Kind != timeline.FailureUntaken {
		t.Errorf("the leader reports %+v", s)
	}
}

// A leader that has just restarted knows only the clock of its idle range.
func TestDeadlineDoesNotStartAgainUnderALeaderWithoutTime(t *testing.T) {
	f := newFixture(t, Options{}, timeline.Policy{AckDeadlineMS: 60_000})
	f.due(0, 1)
	f.openAs(1, wire.Member{ID: 5, Kind: timeline.PollingMember}, 1)
	f.pump()
	f.d.Yield(f.now)
	f.commitAssignments(f.nowMS)
	f.d = New(Options{})
	must(t, f.d.Resume(f.times(), f.e, modelParts))
	f.nowMS += 40_000
	f.d.CorrectDeadlines(f.now, f.nowMS)
	if f.expire(20 * time.Second); f.inFlight() != 1 {
		t.Fatal("the delivery has ended before its deadline")
	}
	if f.expire(time.Second); f.inFlight() != 0 {
		t.Error("the delivery has outlived its deadline")
	}
}

// The oracle makes up for the delay of its first samples with a step forward.
func TestDeadlineDoesNotEndEarlyIfItsLeadersTimeHasLagged(t *testing.T) {
	f := newFixture(t, Options{}, timeline.Policy{AckDeadlineMS: 60_000})
	f.due(0, 1)
	f.openAs(1, wire.Member{ID: 5, Kind: timeline.PollingMember}, 1)
	f.pump()
	f.d.Yield(f.now)
	f.commitAssignments(f.nowMS - 900)
	f.expire(3 * time.Second)
	f.changeLeader()
	if f.expire(57*time.Second - time.Millisecond); f.inFlight() != 1 {
		t.Error("the delivery has ended before its deadline")
	}
}

// The extension sets exactly the deadline with which the leader has resumed the delivery.
func TestCorrectDeadlinesKeepsAConfirmedExtension(t *testing.T) {
	f := newFixture(t, Options{}, timeline.Policy{AckDeadlineMS: 60_000})
	f.due(0, 1)
	member := wire.Member{ID: 5, Kind: timeline.PollingMember}
	f.openAs(1, member, 1)
	f.pump()
	f.d.Yield(f.now)
	f.commitAssignments(f.nowMS)
	assigned, err := timeline.Assignments(f.e, modelParts[0])
	must(t, err)
	a := assigned[0]

	f.d = New(Options{})
	must(t, f.d.Resume(f.times(), f.e, modelParts))
	claim := wire.Claim{Position: a.Position, Generation: a.Generation, Attempt: a.Attempt, ExtendMS: a.LeftMS}
	outcomes, err := f.d.Extend(f.times(), f.e,
		&wire.Extend{Topic: a.Partition.Topic, Group: a.Group, Member: member, Claims: []wire.Claim{claim}})
	if err != nil || outcomes[0] != timeline.Extended {
		t.Fatalf("the extension has the outcome %v: %v", outcomes, err)
	}
	f.nowMS += 40_000
	f.d.CorrectDeadlines(f.now, f.nowMS)
	if f.expire(59 * time.Second); f.inFlight() != 1 {
		t.Error("the delivery has ended before its extended deadline")
	}
}

func TestMemberKeepsItsEventWhileTheSystemRangeIsDown(t *testing.T) {
	f := newFixture(t, Options{}, timeline.Policy{AckDeadlineMS: 1000})
	f.due(0, 1)
	f.openAs(1, wire.Member{ID: 5}, 1)
	f.send()
	f.tell(1, SessionUpdate{Granted: 1, Taken: 1})
	outageEnd := f.now.Add(time.Minute)
	f.d.Excuse(outageEnd)
	if f.d.Expire(outageEnd.Add(5*time.Second), func(Batch) {}); f.inFlight() != 1 {
		t.Error("the member has lost its event before it could reconnect")
	}
	if f.d.Expire(outageEnd.Add(7*time.Second), func(Batch) {}); f.inFlight() != 0 {
		t.Error("the member has kept its event although it has not returned")
	}
}

func TestPollerHasTimeToPassAFrozenNodeAfterAnOutage(t *testing.T) {
	for _, newLeader := range []bool{false, true} {
		f := newFixture(t, Options{}, timeline.Policy{AckDeadlineMS: 30_000})
		f.due(0, 1)
		f.openAs(1, wire.Member{ID: 5, Kind: timeline.PollingMember}, 1)
		f.pump()
		f.d.Yield(f.now)
		f.commitAssignments(f.nowMS)
		f.now = f.now.Add(time.Minute)
		f.nowMS += time.Minute.Milliseconds()
		if newLeader {
			f.d = New(Options{})
			must(t, f.d.Resume(f.times(), f.e, modelParts))
		} else {
			f.d.Excuse(f.now)
		}
		if f.expire(15 * time.Second); f.inFlight() != 1 {
			t.Errorf("new leader %v: the delivery has ended before the client could reach the leader", newLeader)
		}
		if f.expire(2 * time.Second); f.inFlight() != 0 {
			t.Errorf("new leader %v: the delivery has not ended", newLeader)
		}
	}
}

func TestAssignmentsHaveTerms(t *testing.T) {
	f := newFixture(t, Options{}, timeline.Policy{AckDeadlineMS: 60_000})
	f.due(0, 1)
	f.openAs(1, wire.Member{ID: 5, Kind: timeline.PollingMember}, 1)
	f.pump()
	f.d.Yield(f.now)
	f.commitAssignments(f.nowMS)
	list, err := timeline.Assignments(f.e, modelParts[0])
	must(t, err)
	if list[0].Terms == (timeline.Terms{}) {
		t.Errorf("the assignment %+v has no terms", list[0])
	}
}

func TestDeadlineWithoutADateDoesNotStartAgainUnderEachLeader(t *testing.T) {
	for _, datedBySuccessor := range []bool{false, true} {
		f := newFixture(t, Options{}, timeline.Policy{AckDeadlineMS: 60_000})
		f.due(0, 1)
		f.openAs(1, wire.Member{ID: 5, Kind: timeline.PollingMember}, 1)
		f.pump()
		f.d.Yield(f.now)
		f.commitAssignments(0)
		if datedBySuccessor {
			f.changeLeader()
		}
		f.d.CorrectDeadlines(f.now, f.nowMS)
		f.commitAssignments(f.nowMS)
		f.nowMS += 40_000
		f.changeLeader()
		if f.expire(20 * time.Second); f.inFlight() != 1 {
			t.Fatal("the delivery has ended before its deadline")
		}
		if f.expire(time.Second); f.inFlight() != 0 {
			t.Error("the delivery has outlived its deadline")
		}
	}
}
