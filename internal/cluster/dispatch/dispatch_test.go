package dispatch

import (
	"math"
	"slices"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/disk/engine"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
	"github.com/almanacdb/almanac/internal/test/memengine"
)

// fixture is a dispatcher with group 1 in some partitions, at clock 1000. The oracle's time goes
// on.
type fixture struct {
	t     *testing.T
	e     engine.Engine
	d     *Dispatcher
	now   clock.Mono
	nowMS int64
}

func newFixture(t *testing.T, o Options, p timeline.Policy) *fixture {
	o.InvariantBroken = func(err error) { t.Error(err) }
	f := &fixture{t: t, e: memengine.New(memengine.Options{}), d: New(o), now: clock.Mono(time.Second), nowMS: 1000}
	createGroup(t, f.e, 1, p, modelParts...)
	return f
}

// due publishes n due events to a partition.
func (f *fixture) due(p int, n int) []base.Position {
	f.t.Helper()
	done := publish(f.t, f.e, 1000, timeline.Batch{Partition: modelParts[p], Events: make([]timeline.NewEvent, n)})
	f.d.Raised(modelParts[p])
	ps := make([]base.Position, n)
	for i := range done {
		ps[i] = done[i].Position
	}
	return ps
}

func (f *fixture) open(id uint64, granted uint64, parts ...base.PartitionID) {
	f.t.Helper()
	must(f.t, f.d.Open(f.now, f.e, SessionID{1, id}, parts, 1))
	f.tell(id, SessionUpdate{Granted: granted})
}

func (f *fixture) tell(id uint64, n SessionUpdate) (next uint64) {
	f.t.Helper()
	next, ok := f.d.Refresh(f.now, SessionID{1, id}, n)
	if !ok {
		f.t.Fatalf("session %d is not open", id)
	}
	return next
}

// close ends a session whose gateway has told before what the application took.
func (f *fixture) close(id uint64, returned ...wire.Numbers) {
	f.t.Helper()
	f.d.Close(SessionID{1, id}, returned, f.d.session(SessionID{1, id}).taken)
}

// pump calls Pump until nothing more is ready and returns what each session got. The
// applications take everything at once.
func (f *fixture) pump() map[uint64][]Batch {
	f.t.Helper()
	got := f.send()
	for id := range got {
		f.tell(id, SessionUpdate{Taken: math.MaxUint64})
	}
	return got
}

// send calls Pump until nothing more is ready and returns what was sent to each session.
func (f *fixture) send() map[uint64][]Batch {
	f.t.Helper()
	got := make(map[uint64][]Batch)
	for more, rounds := true, 0; more; rounds++ {
		if rounds > 10_000 {
			f.t.Fatal("there is always more, and nothing comes")
		}
		var err error
		more, err = f.d.Pump(f.now, f.e, 1000, f.nowMS, func() bool { return true }, func(o Batch) {
			got[o.Session.ID] = append(got[o.Session.ID], o)
		})
		must(f.t, err)
	}
	return got
}

// expire lets time pass, and has the log take what the dispatcher reports.
func (f *fixture) expire(d time.Duration) (ended []uint64) {
	f.now, f.nowMS = f.now.Add(d), f.nowMS+d.Milliseconds()
	f.d.Expire(f.now, func(o Batch) {
		if o.End == nil || o.End.Kind != fault.Unavailable {
			f.t.Errorf("session %v got %+v from Expire", o.Session, o)
		}
		ended = append(ended, o.Session.ID)
	})
	for s := f.d.Reports(); s != nil; s = f.d.Reports() {
		f.d.Reported(s, f.settle(s))
	}
	f.nowMS += 2 // more than the pause in these tests
	return ended
}

// settle does what a range does with a Settle command.
func (f *fixture) settle(s *timeline.Settle) []timeline.Outcome {
	f.t.Helper()
	out := settle(f.t, f.e, f.nowMS, s)
	rest := out
	for _, b := range s.Batches {
		c := command.GroupChange{Partition: b.Partition, Group: b.Group}
		for i, pos := range b.Acks {
			if rest[i] == timeline.Done || rest[i] == timeline.Already {
				c.Settled = append(c.Settled, pos)
			}
		}
		for i := range b.Failures {
			switch rest[len(b.Acks)+i] {
			case timeline.Dead:
				c.Settled = append(c.Settled, b.Failures[i].Position)
			case timeline.Retrying:
				c.Retrying = append(c.Retrying, b.Failures[i].Position)
			}
		}
		rest = rest[b.Len():]
		must(f.t, f.d.Changed(f.e, &c))
	}
	return out
}

func (f *fixture) ack(p int, ps ...base.Position) []timeline.Outcome {
	f.t.Helper()
	return f.settle(&timeline.Settle{Batches: []timeline.SettleBatch{{Partition: modelParts[p], Group: 1, Acks: ps}}})
}

func positions(outs []Batch) (ps []base.Position) {
	for _, o := range outs {
		for _, d := range o.Deliveries {
			ps = append(ps, d.Event.Position)
		}
	}
	return ps
}

// The deliveries of a session are numbered over all its partitions, so that a lost batch is
// noticed.
func TestFirstCountsAllDeliveriesOfASession(t *testing.T) {
	f := newFixture(t, Options{BatchEvents: 3}, timeline.Policy{})
	f.due(0, 7)
	f.due(1, 4)
	f.open(1, 100, modelParts[:2]...)
	f.open(2, 100, modelParts[1])
	total := 0
	for id, outs := range f.pump() {
		next := uint64(0)
		for _, o := range outs {
			if o.First != next || len(o.Deliveries) == 0 || len(o.Deliveries) > 3 {
				t.Fatalf("session %d: a batch of %d numbered %d, after %d", id, len(o.Deliveries), o.First, next)
			}
			next += uint64(len(o.Deliveries))
		}
		total += int(next)
	}
	if total != 11 {
		t.Fatalf("%d of 11 events came", total)
	}
}

func TestSessionExpiresWithoutRefresh(t *testing.T) {
	f := newFixture(t, Options{SessionTimeout: 6 * time.Second}, timeline.Policy{AckDeadlineMS: 60000, BackoffMS: 1})
	ps := f.due(0, 2)
	f.open(1, 10, modelParts[0])
	f.open(2, 0, modelParts[0])
	if got := positions(f.pump()[1]); !slices.Equal(got, ps) {
		t.Fatalf("got %v", got)
	}
	if ended := f.expire(5 * time.Second); ended != nil {
		t.Fatalf("%v ended early", ended)
	}
	f.open(2, 10, modelParts[0]) // refreshed
	if ended := f.expire(time.Second); !slices.Equal(ended, []uint64{1}) {
		t.Fatalf("%v ended", ended)
	}
	got := f.pump()[2]
	if !slices.Equal(positions(got), ps) || got[0].Deliveries[0].Attempt != 2 {
		t.Fatalf("the other member got %+v", got)
	}
	if ended := f.expire(6 * time.Second); !slices.Equal(ended, []uint64{2}) || f.d.Sessions() != 0 {
		t.Fatalf("%v ended, %d are left", ended, f.d.Sessions())
	}
}

func TestMembersShareEvenly(t *testing.T) {
	f := newFixture(t, Options{}, timeline.Policy{})
	f.due(0, 300)
	for id := range uint64(3) {
		f.open(id, 1000, modelParts[0])
	}
	for id, outs := range f.pump() {
		if n := len(positions(outs)); n != 100 {
			t.Errorf("member %d got %d of 300", id, n)
		}
	}
	// The same with one event at a time.
	counts := make(map[uint64]int)
	for range 9 {
		f.due(0, 1)
		for id, outs := range f.pump() {
			counts[id] += len(positions(outs))
		}
	}
	for id := range uint64(3) {
		if counts[id] != 3 {
			t.Errorf("member %d got %d of 9 single events", id, counts[id])
		}
	}
}

func TestMemberWithoutCreditIsSkipped(t *testing.T) {
	f := newFixture(t, Options{}, timeline.Policy{})
	f.due(0, 50)
	f.open(1, 0, modelParts[0])
	f.open(2, 7, modelParts[0])
	f.open(3, 1000, modelParts[0])
	got := f.pump()
	if len(got[1]) != 0 || len(positions(got[2])) > 7 || len(positions(got[2]))+len(positions(got[3])) != 50 {
		t.Fatalf("%d, %d and %d came", len(positions(got[1])), len(positions(got[2])), len(positions(got[3])))
	}
}

// The partitions of a session share its credits. Due events in one partition must not wait until
// another partition's backlog has drained.
func TestPumpServesPartitionsRoundRobin(t *testing.T) {
	f := newFixture(t, Options{}, timeline.Policy{})
	f.due(0, 1000)
	f.due(1, 10)
	granted := uint64(2)
	heard := map[base.PartitionID]int{}
	for range 40 {
		f.open(1, granted, modelParts[:2]...)
		for _, o := range f.pump()[1] {
			for _, d := range o.Deliveries {
				heard[d.Partition]++
			}
		}
		granted += 2
	}
	if heard[modelParts[1]] != 10 {
		t.Fatalf("of 80 deliveries %d were the other partition's, which has 10 due", heard[modelParts[1]])
	}
}

func TestOpenIgnoresDuplicatePartition(t *testing.T) {
	f := newFixture(t, Options{}, timeline.Policy{})
	f.due(0, 10)
	f.open(1, 3, modelParts[0], modelParts[0])
	if n := len(positions(f.pump()[1])); n != 3 {
		t.Fatalf("%d deliveries for 3 credits", n)
	}
}

func TestUnknownGroup(t *testing.T) {
	f := newFixture(t, Options{}, timeline.Policy{})
	err := f.d.Open(f.now, f.e, SessionID{1, 1}, modelParts[:1], 9)
	if fault.KindOf(err) != fault.NotFound || f.d.Sessions() != 0 {
		t.Fatalf("%v, %d sessions", err, f.d.Sessions())
	}
}

func TestDeadlineOfAnEarlierDeliveryIsForgotten(t *testing.T) {
	f := newFixture(t, Options{SessionTimeout: time.Hour}, timeline.Policy{AckDeadlineMS: 10000, BackoffMS: 1})
	f.due(0, 1)
	f.open(1, 5, modelParts[0])
	f.pump()
	f.expire(4 * time.Second)
	f.close(1)
	f.open(2, 5, modelParts[0])
	if got := f.pump()[2]; len(got) != 1 || got[0].Deliveries[0].Attempt != 2 {
		t.Fatalf("after the close: %+v", got)
	}
	f.expire(6 * time.Second) // the first delivery's deadline
	if got := f.pump(); len(got) != 0 {
		t.Fatalf("taken from its holder early: %+v", got)
	}
	f.expire(4 * time.Second)
	if got := f.pump()[2]; len(got) != 1 || got[0].Deliveries[0].Attempt != 3 {
		t.Fatalf("after its own deadline: %+v", got)
	}
}

// Events that were acked after the last member left are not delivered to the next member.
func TestAckAfterTheLastMemberLeft(t *testing.T) {
	f := newFixture(t, Options{}, timeline.Policy{})
	ps := f.due(0, 5)
	f.open(1, 5, modelParts[0])
	f.pump()
	f.close(1)
	if f.d.Idle() {
		t.Fatal("idle, with five events that came back")
	}
	f.ack(0, ps[0], ps[2], ps[4])
	f.open(2, 5, modelParts[0])
	if got := positions(f.pump()[2]); !slices.Equal(got, []base.Position{ps[1], ps[3]}) {
		t.Fatalf("got %v", got)
	}
	f.ack(0, ps[1], ps[3])
	f.close(2)
	if !f.d.Idle() {
		t.Fatal("nothing is left, and not idle")
	}
}

// An ack that arrives while the window is full settles nothing. The event stays with its session
// and is redelivered after its deadline.
func TestEventIsRedeliveredAfterAckHitsFullWindow(t *testing.T) {
	f := newFixture(t, Options{SessionTimeout: time.Hour}, timeline.Policy{AckDeadlineMS: 10000, BackoffMS: 1})
	ps := f.due(0, 10_000+2)
	f.open(1, 2, modelParts[0])
	if got := positions(f.pump()[1]); !slices.Equal(got, ps[:2]) {
		t.Fatalf("got %v", got)
	}
	f.ack(0, ps[2:]...)
	if out := f.ack(0, ps[1]); out[0] != timeline.Full {
		t.Fatalf("outcome %d", out[0])
	}
	f.expire(10 * time.Second)
	f.open(1, 4, modelParts[0])
	if got := positions(f.pump()[1]); !slices.Equal(got, ps[:2]) {
		t.Fatalf("after the deadline came %v", got)
	}
}

// A window full of acks must not hold back the one event whose ack would empty it.
func TestLowestUnsettledEventIsDeliveredDespiteFullWindow(t *testing.T) {
	f := newFixture(t, Options{}, timeline.Policy{Window: 8})
	ps := f.due(0, 20)
	f.ack(0, ps[1:9]...)
	f.open(1, 100, modelParts[0])
	if cause := f.d.Pause(SessionID{1, 1}); cause != wire.NotPaused {
		t.Fatalf("paused, %d", cause)
	}
	if got := positions(f.pump()[1]); !slices.Equal(got, ps[:1]) {
		t.Fatalf("got %v", got)
	}
	if cause := f.d.Pause(SessionID{1, 1}); cause != wire.WindowFull {
		t.Fatalf("with a full window: %d", cause)
	}
	f.ack(0, ps[0])
	if got := positions(f.pump()[1]); !slices.Equal(got, ps[9:17]) {
		t.Fatalf("then %v", got)
	}
}

// The size limit of a batch counts the full weight of the events, for first deliveries and for
// redeliveries.
func TestWeightBoundsABatch(t *testing.T) {
	f := newFixture(t, Options{BatchBytes: 1000}, timeline.Policy{})
	header := func(n int) []timeline.Header { return []timeline.Header{{Name: "h", Value: make([]byte, n)}} }
	publish(t, f.e, 1000, timeline.Batch{Partition: modelParts[0], Events: []timeline.NewEvent{
		{Headers: header(5000)}, {Payload: make([]byte, 400)}, {Headers: header(300)}, {OrderingKey: make([]byte, 400)},
		{Headers: header(5000)},
	}})
	for id := range uint64(2) {
		f.open(id, 100, modelParts[0])
		var sizes []int
		for _, o := range f.pump()[id] {
			sizes = append(sizes, len(o.Deliveries))
		}
		if !slices.Equal(sizes, []int{1, 2, 1, 1}) {
			t.Fatalf("batches of %v", sizes)
		}
		f.close(id)
	}
}

// The range clock may pass an event's due time early. The dispatcher then waits for the oracle
// time, and still delivers the event.
func TestADueEventWaitsForTheOracle(t *testing.T) {
	f := newFixture(t, Options{}, timeline.Policy{})
	f.nowMS = 990
	ps := f.due(0, 2)
	f.open(1, 9, modelParts[0])
	if got := f.pump(); len(got) != 0 || f.d.NextReady() != 1000 {
		t.Fatalf("handed out %v, and the next one at %d", got, f.d.NextReady())
	}
	f.nowMS = 1000
	if got := f.pump()[1]; !slices.Equal(positions(got), ps) || f.d.NextReady() != 0 {
		t.Errorf("handed out %+v, and the next one at %d", got, f.d.NextReady())
	}
}

// A failed event is redelivered when the oracle time reaches its retry time. The delivery carries
// its failure count.
func TestRetryWaitsForTheOracle(t *testing.T) {
	f := newFixture(t, Options{}, timeline.Policy{BackoffMS: 1000})
	ps := f.due(0, 2)
	f.open(1, 9, modelParts[0])
	f.pump()
	if f.d.NextReady() != 0 {
		t.Fatal("something is to be tried again, and nothing has failed")
	}
	f.settle(&timeline.Settle{Batches: []timeline.SettleBatch{{Partition: modelParts[0], Group: 1, Acks: ps[1:],
		Failures: []timeline.Failure{
			{Position: ps[0], Kind: timeline.FailureNack, Attempt: 1},
		}}}})
	next := f.d.NextReady()
	if next < 1800 || next > 2200 {
		t.Fatalf("tried again at %d", next)
	}
	f.nowMS = next - 1
	if got := f.pump(); len(got) != 0 {
		t.Fatalf("tried again early: %+v", got)
	}
	f.nowMS++
	got := f.pump()[1]
	if !slices.Equal(positions(got), ps[:1]) || got[0].Deliveries[0].Attempt != 2 ||
		got[0].Deliveries[0].Failures != 1 {
		t.Fatalf("got %+v", got)
	}
}

// A new leader finds the failed events in the replicated state, with their attempt counts and retry
// times.
func TestRetriesTakeTurnsWithNewEvents(t *testing.T) {
	f := newFixture(t, Options{}, timeline.Policy{MaxAttempts: 1, MaxDeliveries: 1})
	events := f.due(0, 4)
	f.open(1, 0, modelParts[0])
	var got []int
	for granted := range uint64(8) {
		f.tell(1, SessionUpdate{Granted: granted + 1})
		d := f.pump()[1][0].Deliveries[0]
		got = append(got, slices.Index(events, d.Event.Position))
		if d.Event.Position != events[0] {
			f.ack(0, d.Event.Position)
			continue
		}
		f.settle(&timeline.Settle{Batches: []timeline.SettleBatch{{
			Partition: modelParts[0], Group: 1,
			Failures: []timeline.Failure{{Position: events[0], Kind: timeline.FailureSnooze, Attempt: d.Attempt}},
		}}})
	}
	if want := []int{0, 0, 1, 0, 2, 0, 3, 0}; !slices.Equal(got, want) {
		t.Errorf("the events were delivered in the order %v, want %v", got, want)
	}
}

func TestRetriesSurviveLeaderChange(t *testing.T) {
	f := newFixture(t, Options{}, timeline.Policy{BackoffMS: 1000})
	ps := f.due(0, 1)
	f.open(1, 9, modelParts[0])
	f.pump()
	f.settle(&timeline.Settle{Batches: []timeline.SettleBatch{{Partition: modelParts[0], Group: 1,
		Failures: []timeline.Failure{
			{Position: ps[0], Kind: timeline.FailureNack, Attempt: 1},
		}}}})
	f.d = New(Options{})
	f.open(2, 9, modelParts[0])
	if got := f.pump(); len(got) != 0 {
		t.Fatalf("tried again early: %+v", got)
	}
	f.nowMS += 1200
	if got := f.pump()[2]; !slices.Equal(positions(got), ps) || got[0].Deliveries[0].Attempt != 2 {
		t.Fatalf("got %+v", got)
	}
}

// A member that is slow with one event does not block the partition: the event is set aside before
// the window is full, and its ack is still accepted.
func TestSlowEventIsSetAside(t *testing.T) {
	f := newFixture(t, Options{}, timeline.Policy{Window: 100})
	ps := f.due(0, 1000)
	f.open(1, 10_000, modelParts[0])
	slow := ps[3]
	for done := 0; done < 999; {
		got := positions(f.pump()[1])
		if len(got) == 0 {
			t.Fatalf("nothing comes after %d events", done)
		}
		got = slices.DeleteFunc(got, func(p base.Position) bool { return p == slow })
		done += len(got)
		for len(got) > 0 {
			n := min(len(got), 7)
			f.ack(0, got[:n]...)
			got = got[n:]
		}
		f.expire(0)
	}
	if g, _, _ := timeline.ReadGroup(f.e, modelParts[0], 1); g.Cursor != ps[999] || g.Retrying != 1 {
		t.Fatalf("the group is %+v", g)
	}
	if out := f.ack(0, slow); out[0] != timeline.Done {
		t.Fatalf("its ack was answered %d", out[0])
	}
}

// An event whose members always disconnect is dead-lettered. Events that were only prefetched
// alongside it are not.
func TestPoisonEventIsDeadLettered(t *testing.T) {
	f := newFixture(t, Options{}, timeline.Policy{MaxDeliveries: 3})
	ps := f.due(0, 5)
	for id := range uint64(4) {
		f.open(id, 100, modelParts[0])
		got := positions(f.send()[id])
		if want := ps[min(int(id)/3, 1):]; !slices.Equal(got, want) {
			t.Fatalf("member %d got %v, want %v", id, got, want)
		}
		f.tell(id, SessionUpdate{Taken: 1})
		f.close(id, wire.Numbers{From: 1, To: math.MaxUint64})
		f.expire(0)
	}
	if g, _, _ := timeline.ReadGroup(f.e, modelParts[0], 1); g.Dead != 1 || g.Cursor != ps[0] {
		t.Fatalf("the group is %+v", g)
	}
}

// The ack deadline does not start while an event is waiting for the application.
func TestAckDeadlineStartsWhenApplicationTakesEvent(t *testing.T) {
	f := newFixture(t, Options{SessionTimeout: time.Hour}, timeline.Policy{AckDeadlineMS: 10000, BackoffMS: 1})
	ps := f.due(0, 3)
	f.open(1, 3, modelParts[0])
	f.open(2, 0, modelParts[0])
	f.send()
	if len(f.d.expiry.list) != 0 {
		t.Fatal("a deadline, and no application has anything")
	}
	f.expire(time.Minute)
	f.tell(1, SessionUpdate{Taken: 2})
	f.tell(1, SessionUpdate{Taken: 1}) // late
	f.tell(2, SessionUpdate{Granted: 3})
	f.expire(9 * time.Second)
	if got := f.send(); len(got) != 0 {
		t.Fatalf("returned early: %v", got)
	}
	f.expire(time.Second)
	got := f.send()[2]
	if !slices.Equal(positions(got), ps[:2]) || got[0].Deliveries[0].Attempt != 2 {
		t.Fatalf("got %+v, want the two that were taken", got)
	}
}

// Deadlines are multiples of the timer resolution, and never earlier than the policy specifies.
func TestDeadlinesHaveAResolution(t *testing.T) {
	o := Options{TimerResolution: time.Second}
	for _, x := range []struct{ now, ms, want int64 }{
		{5000, 30_000, 35_000}, {5001, 30_000, 36_000}, {5999, 1, 6000}, {5999, 2, 7000},
	} {
		if got := o.deadline(clock.Mono(x.now*1e6), x.ms); got != clock.Mono(x.want*1e6) {
			t.Errorf("%d ms after %d ms, the deadline is at %v, not %d ms", x.ms, x.now, time.Duration(got), x.want)
		}
	}
}

// A member can extend the ack deadline, and then keeps its event past the original deadline.
func TestExtendedDeadline(t *testing.T) {
	f := newFixture(t, Options{SessionTimeout: time.Hour}, timeline.Policy{AckDeadlineMS: 10_000, BackoffMS: 1})
	ps := f.due(0, 2)
	f.open(1, 2, modelParts[0])
	f.pump()
	f.tell(1, SessionUpdate{
		Extended: []wire.Extension{{Position: ps[0], ByMS: 30_000}, {Position: base.Position{DueMS: 7}, ByMS: 1}},
	})
	f.open(2, 9, modelParts[0])
	f.expire(10 * time.Second)
	if got := positions(f.pump()[2]); !slices.Equal(got, ps[1:]) {
		t.Fatalf("after the first deadline came %v", got)
	}
	f.expire(20 * time.Second)
	if got := positions(f.pump()[2]); !slices.Contains(got, ps[0]) {
		t.Fatalf("after the second came %v", got)
	}
}

// Flights reports when an event was delivered and, once the application has taken it, its deadline.
func TestFlights(t *testing.T) {
	f := newFixture(t, Options{SessionTimeout: time.Hour}, timeline.Policy{AckDeadlineMS: 10_000})
	ps := f.due(0, 1)
	want := func(want ...wire.Flight) {
		t.Helper()
		if got := f.d.Flights(f.now, f.nowMS, modelParts[0], ps[0]); !slices.Equal(got, want) {
			t.Fatalf("in flight %+v, want %+v", got, want)
		}
	}
	f.open(1, 1, modelParts[0])
	want()
	f.send()
	f.expire(time.Second)
	want(wire.Flight{Group: 1, SinceMS: 1000})
	f.tell(1, SessionUpdate{Taken: 1})
	want(wire.Flight{Group: 1, SinceMS: 1000, UntilMS: f.nowMS + 10_000})
	f.ack(0, ps[0])
	want()
}

// Deliveries that a member never received are returned to the group individually and do not count
// as attempts. The session continues.
func TestReturnedDeliveriesDoNotCountAsAttempts(t *testing.T) {
	f := newFixture(t, Options{}, timeline.Policy{})
	ps := f.due(0, 6)
	f.open(1, 6, modelParts[0])
	f.send()
	f.tell(1, SessionUpdate{Taken: 1, Returned: []wire.Numbers{{From: 1, To: 3}, {From: 4, To: 5}, {From: 9, To: 8}}})
	f.open(2, 10, modelParts[0])
	got := f.send()[2]
	if !slices.Equal(positions(got), []base.Position{ps[1], ps[2], ps[4]}) || got[0].Deliveries[0].Attempt != 1 {
		t.Fatalf("got %+v", got)
	}
	f.tell(1, SessionUpdate{Returned: []wire.Numbers{{From: 1, To: 3}}}) // again: others have them now
	f.d.Return(SessionID{1, 9}, wire.Numbers{To: 5})                     // there is no such session
	if got := f.send(); len(got) != 0 {
		t.Fatalf("got %v", got)
	}
	if next := f.tell(1, SessionUpdate{}); next != 6 {
		t.Fatalf("the next delivery is %d", next)
	}
}

// When a session ends, only deliveries that the application has taken count as attempts.
func TestCloseCountsOnlyTakenDeliveries(t *testing.T) {
	f := newFixture(t, Options{}, timeline.Policy{})
	f.due(0, 3)
	f.open(1, 3, modelParts[0])
	f.send()
	f.d.Close(SessionID{1, 1}, []wire.Numbers{{From: 2, To: math.MaxUint64}}, 1)
	if _, ok := f.d.Refresh(f.now, SessionID{1, 1}, SessionUpdate{}); ok {
		t.Fatal("a closed session was refreshed")
	}
	f.open(2, 3, modelParts[0])
	var attempts []uint32
	for _, o := range f.send()[2] {
		for _, d := range o.Deliveries {
			attempts = append(attempts, d.Attempt)
		}
	}
	if !slices.Equal(attempts, []uint32{2, 1, 1}) {
		t.Fatalf("attempts %v", attempts)
	}
}

// The client of a session with a window does not report when it starts on an event.
func TestDeadlineRestartsWhileEarlierDeliveriesAreAcked(t *testing.T) {
	f := newFixture(t, Options{SessionTimeout: time.Hour}, timeline.Policy{AckDeadlineMS: 10000, BackoffMS: 1})
	ps := f.due(0, 3)
	f.open(1, 100, modelParts[0])
	f.pump()
	update := SessionUpdate{Granted: 100, Taken: 3, Window: 3}
	f.tell(1, update)
	for _, p := range ps[:2] {
		f.ack(0, p)
		f.expire(10 * time.Second)
		if got := positions(f.pump()[1]); len(got) > 0 {
			t.Fatalf("%v was redelivered although the client is making progress", got)
		}
	}
	f.expire(10 * time.Second)
	if got := positions(f.pump()[1]); !slices.Equal(got, ps[2:]) {
		t.Fatalf("after a deadline without an ack, got %v", got)
	}
}

// A client that has settled as many deliveries as it had been sent, or more than all windows hold,
// must have skipped the event.
func TestAcksInOtherRangesRestartTheDeadlineForALimitedTime(t *testing.T) {
	for sent, limit := range map[uint64]uint64{3: 3, 1000: 8} {
		f := newFixture(t, Options{SessionTimeout: time.Hour}, timeline.Policy{AckDeadlineMS: 10000, BackoffMS: 1})
		f.due(0, 1)
		f.open(1, 100, modelParts[0])
		f.send()
		for acks := range limit + 1 {
			f.tell(1, SessionUpdate{Granted: 100, Taken: 1, Window: 2, Ranges: 2, Sent: sent + acks, Heartbeat: acks})
			if acks == 0 {
				continue
			}
			f.expire(13 * time.Second)
			if redelivered := len(f.send()[1]) > 0; redelivered != (acks == limit) {
				t.Fatalf("after %d of %d acks in another range, redelivered is %v", acks, sent, redelivered)
			}
		}
	}
}

// newHungFixture returns a fixture whose session 1 has a window, and has missed the ack deadlines
// of n events in each of two partitions. Session 2 is a member without credits in the first
// partition.
func newHungFixture(t *testing.T, n int) *fixture {
	f := newFixture(t, Options{SessionTimeout: time.Hour},
		timeline.Policy{AckDeadlineMS: 10000, BackoffMS: 1, MaxAttempts: 3})
	f.due(0, n)
	f.due(1, n)
	f.open(1, 1000, modelParts[:2]...)
	f.open(2, 0, modelParts[0])
	f.receiveInWindow()
	f.expire(10 * time.Second)
	return f
}

// receiveInWindow returns the next deliveries to session 1.
func (f *fixture) receiveInWindow() (got []wire.Delivery) {
	f.tell(1, SessionUpdate{Window: 20})
	for _, b := range f.send()[1] {
		got = append(got, b.Deliveries...)
	}
	f.tell(1, SessionUpdate{Taken: math.MaxUint64, Window: 20})
	return got
}

func TestHungSessionUsesUpAttemptsOnlyWhereItIsAlone(t *testing.T) {
	f := newHungFixture(t, 5)
	var probe []wire.Delivery
	for range 20 {
		probe = f.receiveInWindow()
		f.expire(10 * time.Second)
	}
	if len(probe) != 1 || probe[0].Partition != modelParts[0] {
		t.Fatalf("the hung session got %v, want one event of the shared partition", probe)
	}
	f.tell(2, SessionUpdate{Granted: 100})
	if got := f.send(); len(got[1]) > 0 || len(positions(got[2])) != 5 {
		t.Fatalf("got %v, want all five events at the idle member", got)
	}
}

func TestUnresponsiveSessionRecoversWithAnEventThatIsNewToIt(t *testing.T) {
	f := newHungFixture(t, 0)
	f.due(0, 1)
	f.receiveInWindow()
	f.expire(10 * time.Second)
	f.due(0, 5)
	for _, want := range []int{1, 1, 4} { // the missed event, a new one, and the rest
		got := f.receiveInWindow()
		if len(got) != want {
			t.Fatalf("got %v, want %d events", got, want)
		}
		f.ack(0, got[0].Event.Position)
	}
}

// The client still has the missed deliveries in its buffer, in another order than the new ones.
func TestAcksOfMissedDeliveriesRestartTheDeadlinesOfNewOnes(t *testing.T) {
	f := newHungFixture(t, 5)
	f.close(2)
	for _, d := range slices.Backward(f.receiveInWindow()) {
		f.ack(slices.Index(modelParts, d.Partition), d.Event.Position)
		f.expire(10 * time.Second)
		if got := f.receiveInWindow(); len(got) > 0 {
			t.Fatalf("%v was redelivered although the client is making progress", got)
		}
	}
}

func TestUnresponsiveSessionIsProbedBesideAnIdleMember(t *testing.T) {
	f := newFixture(t, Options{SessionTimeout: time.Hour}, timeline.Policy{AckDeadlineMS: 10000, BackoffMS: 1})
	f.open(1, 1000, modelParts[0])
	f.open(2, 1000, modelParts[0])
	var probed []int
	for round := range 20 {
		f.due(0, 2)
		f.tell(1, SessionUpdate{Window: 20})
		got := f.send()
		f.tell(1, SessionUpdate{Taken: math.MaxUint64, Window: 20})
		if f.ack(0, positions(got[2])...); len(got[1]) > 0 {
			probed = append(probed, round)
		}
		if round >= 10 { // the client has recovered
			f.ack(0, positions(got[1])...)
		}
		f.expire(10 * time.Second)
	}
	if want := []int{0, 2, 5, 10, 11, 12, 13, 14, 15, 16, 17, 18, 19}; !slices.Equal(probed, want) {
		t.Errorf("the session got events in the rounds %v, want %v", probed, want)
	}
}
