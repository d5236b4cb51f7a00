package dispatch

import (
	"slices"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

var roaming = wire.Member{ID: 5, Kind: timeline.RoamingMember}

// silentMember returns a fixture in which a member has taken one of its two events, and has then
// been silent for longer than the session timeout.
func silentMember(t *testing.T, m wire.Member, p timeline.Policy) *fixture {
	p.AckDeadlineMS = 30_000
	f := newFixture(t, Options{}, p)
	f.keyed("a", "b")
	f.openAs(1, m, 2)
	if p.Mode == timeline.Ordered {
		f.openGroup()
	}
	f.send()
	f.commitAssignments(f.nowMS)
	f.tell(1, SessionUpdate{Taken: 1})
	f.expire(7 * time.Second)
	f.commitAssignments(f.nowMS)
	return f
}

func TestSilentMemberKeepsWhatItMayBeProcessing(t *testing.T) {
	for name, c := range map[string]struct {
		member wire.Member
		policy timeline.Policy
		kept   uint32
	}{
		"shared":        {roaming, timeline.Policy{}, 1},
		"ordered":       {roaming, timeline.Policy{Mode: timeline.Ordered}, 2},
		"limit per key": {roaming, timeline.Policy{KeyInFlight: 2}, 2},
		"bound":         {wire.Member{ID: 5}, timeline.Policy{Mode: timeline.Ordered}, 0},
	} {
		f := silentMember(t, c.member, c.policy)
		if f.inFlight() != c.kept {
			t.Errorf("%s: the member keeps %d events, want %d", name, f.inFlight(), c.kept)
		}
		f.changeLeader()
		if f.expire(22 * time.Second); f.inFlight() != c.kept {
			t.Errorf("%s: under the next leader, the member keeps %d events, want %d", name, f.inFlight(), c.kept)
		}
		if f.expire(30 * time.Second); f.inFlight() != 0 {
			t.Errorf("%s: %d events have outlived their deadlines", name, f.inFlight())
		}
		must(t, timeline.ScanRetries(f.e, modelParts[0], 1, func(e timeline.Retry) bool {
			if e.Failures > 0 {
				t.Errorf("%s: event %v counts as failed", name, e.Position)
			}
			return true
		}))
	}
}

func TestReturningMemberFreesTheEventsThatItNeverTook(t *testing.T) {
	f := silentMember(t, roaming, timeline.Policy{Mode: timeline.Ordered})
	if f.openAs(2, roaming, 0); f.inFlight() != 1 {
		t.Errorf("%d events are in flight, but the application has taken one", f.inFlight())
	}
}

func TestReturningMemberFreesAPresumedEventUnderTheNextLeader(t *testing.T) {
	for _, wait := range []time.Duration{0, 7 * time.Second} {
		f := silentMember(t, roaming, timeline.Policy{Mode: timeline.Ordered})
		f.changeLeader()
		f.expire(wait)
		f.openAs(2, roaming, 0)
		if f.inFlight() != 1 {
			t.Errorf("after %v, %d events are in flight, but the application has taken one", wait, f.inFlight())
		}
	}
}

func TestPresumedPollDoesNotFailUnderALaterLeader(t *testing.T) {
	f := newFixture(t, Options{}, timeline.Policy{AckDeadlineMS: 30_000})
	f.due(0, 1)
	f.openAs(1, wire.Member{ID: 5, Kind: timeline.PollingMember}, 1)
	f.send()
	f.d.Yield(f.now)
	for range 2 {
		f.commitAssignments(f.nowMS)
		f.changeLeader()
		f.expire(7 * time.Second)
	}
	f.expire(time.Minute)
	var failures []uint32
	must(t, timeline.ScanRetries(f.e, modelParts[0], 1, func(e timeline.Retry) bool {
		failures = append(failures, e.Failures)
		return true
	}))
	if f.inFlight() != 0 || slices.Contains(failures, 1) {
		t.Errorf("%d events are in flight, and the failures are %v", f.inFlight(), failures)
	}
}

func TestEarlierStreamFreesNothingUnderTheNextLeader(t *testing.T) {
	moved := roaming
	moved.Reconnects++
	f := silentMember(t, moved, timeline.Policy{Mode: timeline.Ordered})
	f.keyed("c")
	f.openAs(2, moved, 1)
	f.send()
	f.commitAssignments(f.nowMS)
	f.changeLeader()
	held := f.inFlight()
	f.openAs(3, roaming, 0)
	if f.inFlight() != held {
		t.Errorf("the earlier stream has left %d of %d events in flight", f.inFlight(), held)
	}
	f.openAs(4, moved, 0)
	if f.inFlight() != held-1 {
		t.Errorf("the stream that claims nothing has left %d of %d events in flight", f.inFlight(), held)
	}
}

// The next leader would end the delivery if its gateway did not claim it.
func TestPresumedRecordDoesNotReplaceAClaim(t *testing.T) {
	f := newFixture(t, Options{}, timeline.Policy{KeyInFlight: 1})
	f.keyed("a")
	f.openAs(1, roaming, 1)
	sent := f.send()
	f.commitAssignments(f.nowMS)
	d := sent[1][0].Deliveries[0]
	f.expire(7 * time.Second)
	presumed := f.d.Recording(f.now, f.nowMS)
	id := SessionID{Gateway: 2, ID: 2}
	must(t, f.d.Open(f.now, f.e, id, modelParts, 1))
	claim := wire.Claim{Position: d.Event.Position, Generation: d.Generation, Attempt: d.Attempt}
	must(t, f.d.Adopt(f.times(), f.e, id, roaming, []wire.Claim{claim}))
	f.d.Refresh(f.now, id, SessionUpdate{Taken: 1})
	f.d.RecordingDone(presumed, true)
	if f.d.Recorded(id) != 0 {
		t.Error("the gateway may forget a delivery that the log does not show as taken")
	}
}

// A deposed leader refuses the claim of its successor's delivery. The gateway must still make that
// claim to the real leader.
func TestRefusedClaimIsKeptUntilTheLeaderHasDelivered(t *testing.T) {
	f := newFixture(t, Options{}, timeline.Policy{})
	id := SessionID{Gateway: 1, ID: 1}
	must(t, f.d.Open(f.now, f.e, id, modelParts, 1))
	claim := wire.Claim{Position: base.Position{DueMS: f.times().ClockMS + 1}, Generation: 1, Attempt: 1}
	must(t, f.d.Adopt(f.times(), f.e, id, wire.Member{ID: 5, Kind: timeline.PollingMember}, []wire.Claim{claim}))
	f.d.Refresh(f.now, id, SessionUpdate{Granted: 2, Taken: 1})
	if n := f.d.Recorded(id); n != 0 {
		t.Errorf("before a delivery, the gateway may forget %d claims", n)
	}
	f.due(0, 1)
	f.pump()
	if n := f.d.Recorded(id); n != 1 {
		t.Errorf("after a delivery, the gateway may forget %d claims, want 1", n)
	}
}

func (f *fixture) changeLeader() {
	f.d = New(f.d.opts)
	must(f.t, f.d.Resume(f.times(), f.e, modelParts))
}

func TestExtensionAfterCloseTakesNoEventBack(t *testing.T) {
	f := newFixture(t, Options{}, timeline.Policy{})
	f.due(0, 1)
	f.openAs(1, roaming, 1)
	d := f.pump()[1][0].Deliveries[0]
	f.close(1)
	outcomes, err := f.d.Extend(f.times(), f.e, &wire.Extend{
		Topic: d.Partition.Topic, Group: 1, Member: roaming,
		Claims: []wire.Claim{{Position: d.Event.Position, Generation: d.Generation, Attempt: 1, ExtendMS: 60_000}},
	})
	if err != nil || outcomes[0] != timeline.Expired || f.inFlight() != 0 {
		t.Errorf("the outcome is %v, %v, and %d events are in flight", outcomes, err, f.inFlight())
	}
}

func TestSilentClientKeepsAnEventThatItMayJustHaveTaken(t *testing.T) {
	f := newFixture(t, Options{}, timeline.Policy{AckDeadlineMS: 30_000})
	f.due(0, 1)
	f.openAs(1, roaming, 1)
	f.send()
	f.openAs(2, wire.Member{ID: 6}, 1)
	const silentFrom = 20
	seconds := 0
	for ; f.inFlight() > 0 && seconds < 100; seconds++ {
		f.tell(1, SessionUpdate{ClientSilent: seconds >= silentFrom})
		f.tell(2, SessionUpdate{})
		f.expire(time.Second)
	}
	if kept := seconds - silentFrom; kept <= 30 || kept > 35 {
		t.Errorf("the silent client has kept its event for %d s", kept)
	}
}

func TestSilentClientGetsNoEvents(t *testing.T) {
	f := newFixture(t, Options{}, timeline.Policy{})
	f.due(0, 4)
	f.openAs(1, roaming, 4)
	f.tell(1, SessionUpdate{ClientSilent: true})
	if sent := f.pump(); len(sent) > 0 {
		t.Errorf("the silent client got %v", sent)
	}
	f.tell(1, SessionUpdate{})
	if f.send(); f.inFlight() != 4 {
		t.Errorf("after its next ping, the client has %d events", f.inFlight())
	}
}

// A gateway opens one session after the other during an election, and no leader sees their closes.
func TestOnlyTheLastSessionOfAMemberGetsEvents(t *testing.T) {
	for _, order := range [][]uint64{{1, 2, 3}, {3, 1, 2}} {
		f := newFixture(t, Options{}, timeline.Policy{})
		for _, id := range order {
			f.openAs(id, roaming, 3)
		}
		f.due(0, 3)
		if sent := f.pump(); len(sent) != 1 || len(sent[3]) == 0 {
			t.Errorf("after the sessions %v have opened, the deliveries are %v", order, sent)
		}
	}
}

func TestDeliveryThatNoPollHasReceivedReturnsWithoutAFailure(t *testing.T) {
	poller := wire.Member{ID: 5, Kind: timeline.PollingMember}
	for _, delay := range []time.Duration{3 * time.Second, 10 * time.Second} {
		f := newFixture(t, Options{}, timeline.Policy{AckDeadlineMS: 60_000})
		f.due(0, 2)
		f.openAs(1, poller, 1)
		f.pump()
		f.d.Detach(f.now, SessionID{1, 1}, nil, 1)
		f.openAs(2, poller, 1) // It inherits the first delivery, which must stay.
		f.pump()
		f.d.Yield(f.now)
		f.commitAssignments(f.nowMS)
		if n := f.d.Recorded(SessionID{1, 2}); n != 1 || f.inFlight() != 2 {
			t.Fatalf("%d of %d deliveries are recorded", n, f.inFlight())
		}
		f.d.Expire(f.now.Add(delay), func(Batch) {})
		f.d.Detach(f.now.Add(delay), SessionID{1, 2}, []wire.Numbers{{From: 0, To: 1}}, 1)
		if reports := f.d.Reports(); f.inFlight() != 1 || reports != nil {
			t.Errorf("after %v, %d events are in flight, and the leader reports %+v", delay, f.inFlight(), reports)
		}
	}
}

func TestShortDeadlineCountsAsAFailureOnlyWhileTheGatewayRefreshes(t *testing.T) {
	for _, refreshes := range []bool{false, true} {
		f := newFixture(t, Options{}, timeline.Policy{AckDeadlineMS: 3000})
		f.due(0, 1)
		f.openAs(1, roaming, 1)
		f.send()
		f.tell(1, SessionUpdate{Taken: 1})
		for range 4 {
			f.expire(time.Second)
			f.commitAssignments(f.nowMS)
			if refreshes {
				f.tell(1, SessionUpdate{Taken: 1})
			}
		}
		failed := false
		must(t, timeline.ScanRetries(f.e, modelParts[0], 1, func(e timeline.Retry) bool {
			failed = e.Failures > 0
			return true
		}))
		if failed != refreshes || f.inFlight() != 0 {
			t.Errorf("refreshes: %v, failed: %v, in flight: %d", refreshes, failed, f.inFlight())
		}
	}
}

func TestSilentGatewayDoesNotProveAStall(t *testing.T) {
	f := newFixture(t, Options{}, timeline.Policy{Mode: timeline.Ordered, AckDeadlineMS: 1000})
	f.keyed("a")
	f.openAs(1, roaming, 1)
	f.openGroup()
	f.send()
	f.commitAssignments(f.nowMS)
	f.openAs(2, wire.Member{ID: 6}, 1)
	if f.expire(5 * time.Second); f.inFlight() != 1 {
		t.Error("the member has lost an event that it may have taken")
	}
	f.tell(1, SessionUpdate{})
	if f.expire(0); f.inFlight() != 0 {
		t.Error("the member keeps an event that it has left alone")
	}
}
