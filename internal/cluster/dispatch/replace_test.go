package dispatch

import (
	"fmt"
	"maps"
	"math"
	"slices"
	"testing"
	"time"

	"pgregory.net/rapid"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/disk/engine"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
	"github.com/almanacdb/almanac/internal/test/memengine"
	"github.com/almanacdb/almanac/internal/test/property"
)

// replacedID is the model of the jobs with one ID.
type replacedID struct {
	name, key string
	owed      base.Position // the newest job, unless it has ended
	started   base.Position // an unfinished job with a stored step
	running   *wire.Delivery
	backoff   base.Position // a job that waits for its retry
	cancelled bool          // the running job was cancelled
}

// next returns the only job that may start, or the zero position.
func (id *replacedID) next() base.Position {
	switch {
	case id.running != nil:
		return base.Position{}
	case id.started != base.Position{}:
		return id.started
	}
	return id.owed
}

// replaceModel runs a dispatcher over a real timeline, for one member with unlimited credits. Each
// of its leaders crashes without warning.
type replaceModel struct {
	t       *rapid.T
	e       engine.Engine
	d       *Dispatcher
	policy  timeline.Policy
	ids     map[string]*replacedID
	now     clock.Mono
	nowMS   int64
	session SessionID
	member  wire.Member
}

const replaceBackoffMS = 1000

func newReplaceModel(t *rapid.T) *replaceModel {
	m := &replaceModel{
		t: t, e: memengine.New(memengine.Options{}), now: clock.Mono(time.Second), nowMS: 1000,
		ids: make(map[string]*replacedID), member: wire.Member{ID: 1, Kind: timeline.RoamingMember},
	}
	// A small window makes the retry list indexed, and would soon be full of waiting successors.
	m.policy = timeline.Policy{
		Window: rapid.SampledFrom([]uint32{8, 1000}).Draw(t, "window"), MaxAttempts: 1000, MaxDeliveries: 1000,
		KeyInFlight: rapid.Uint32Range(0, 2).Draw(t, "slots"),
	}
	if rapid.IntRange(0, 3).Draw(t, "mode") == 0 {
		m.policy.Mode = timeline.Ordered
		m.policy.KeyInFlight = 0
	}
	createGroup(t, m.e, 1, m.policy, modelParts[0])
	for _, name := range []string{"a", "b", "c"} {
		m.ids[name] = &replacedID{name: name, key: rapid.SampledFrom([]string{"", "k"}).Draw(t, "key")}
	}
	m.ChangeLeader(t)
	return m
}

// apply runs a command, and passes on the events that it has cancelled or woken on the side.
func (m *replaceModel) apply(run func(timeline.Env) error) {
	var side []timeline.CancelResults
	b := m.e.NewBatch(true)
	env := timeline.NewEnv(b, base.TimestampAt(m.nowMS), &base.TopicPolicy{}, command.Level, false)
	must(m.t, run(env.ReportingCancels(&side)))
	must(m.t, b.Commit(false))
	for _, c := range side {
		positions := []base.Position{c.Changes[0].Position}
		if c.Changes[0].Result == timeline.ResultCancelling {
			must(m.t, m.d.Woken(m.e, c.Partition, positions))
		} else {
			must(m.t, m.d.Cancelled(m.e, c.Partition, positions))
		}
	}
}

func (m *replaceModel) settle(s *timeline.Settle) (outcomes []timeline.Outcome) {
	m.apply(func(env timeline.Env) (err error) {
		outcomes, err = timeline.ApplySettle(env, s)
		return err
	})
	rest := outcomes
	for _, b := range s.Batches {
		c := command.GroupChange{Partition: b.Partition, Group: b.Group, Settled: settled(b.Acks, rest[:len(b.Acks)])}
		for i, f := range b.Failures {
			switch rest[len(b.Acks)+i] {
			case timeline.Superseded, timeline.Dead:
				c.Settled = append(c.Settled, f.Position)
			case timeline.Retrying:
				c.Retrying = append(c.Retrying, f.Position)
			case timeline.Already:
				if f.Kind != timeline.FailureAside {
					c.Ignored = append(c.Ignored, command.Answer{Position: f.Position, Attempt: f.Attempt})
				}
			}
		}
		for i, pos := range b.Acks {
			if rest[i] == timeline.Already {
				c.Ignored = append(c.Ignored, command.Answer{Position: pos, Attempt: b.Attempt(i)})
			}
		}
		rest = rest[b.Len():]
		must(m.t, m.d.Changed(m.e, &c))
	}
	return outcomes
}

func (m *replaceModel) drawID(t *rapid.T) *replacedID {
	return m.ids[rapid.SampledFrom(slices.Sorted(maps.Keys(m.ids))).Draw(t, "id")]
}

func (m *replaceModel) drawRunning(t *rapid.T) *replacedID {
	id := m.drawID(t)
	if id.running == nil {
		t.Skip()
	}
	return id
}

func (m *replaceModel) Enqueue(t *rapid.T) { m.enqueue(m.drawID(t)) }

func (m *replaceModel) enqueue(id *replacedID) { m.publish(id, timeline.NewEvent{Replace: true}) }

// EnqueueUnique reuses an ID without a replacement.
func (m *replaceModel) EnqueueUnique(t *rapid.T) {
	id := m.drawID(t)
	if id.owed != (base.Position{}) {
		t.Skip()
	}
	m.publish(id, timeline.NewEvent{UniqueWhileUnfinished: true})
}

func (m *replaceModel) publish(id *replacedID, e timeline.NewEvent) {
	e.MessageID = id.name
	e.OrderingKey = []byte(id.key)
	m.apply(func(env timeline.Env) error {
		batch := timeline.Batch{Partition: modelParts[0], Events: []timeline.NewEvent{e}}
		results, err := timeline.ApplyPublish(env, 1, &timeline.Publish{Batches: []timeline.Batch{batch}})
		if err == nil {
			id.owed = results[0].Position
		}
		return err
	})
	m.d.Raised(modelParts[0])
}

func (m *replaceModel) Cancel(t *rapid.T) {
	id := m.drawID(t)
	if id.owed == (base.Position{}) {
		t.Skip()
	}
	m.cancel(id)
}

// cancel ends all jobs of an ID, except for the running attempt.
func (m *replaceModel) cancel(id *replacedID) {
	m.pump() // Otherwise the next leader would wait for the deadline of a delivery that has just failed.
	ref := timeline.Ref{MessageID: id.name, KeyDigest: timeline.KeyDigest([]byte(id.key))}
	m.apply(func(env timeline.Env) error {
		_, err := timeline.ApplyCancel(env, &timeline.Cancel{Partition: modelParts[0], Events: []timeline.Ref{ref}})
		return err
	})
	must(m.t, m.d.Cancelled(m.e, modelParts[0], []base.Position{id.owed}))
	id.owed = base.Position{}
	id.started = base.Position{}
	id.cancelled = id.running != nil
}

func (m *replaceModel) Step(t *rapid.T) { m.step(m.drawRunning(t)) }

func (m *replaceModel) step(id *replacedID) {
	if id.cancelled {
		return
	}
	id.started = id.running.Event.Position
	m.apply(func(env timeline.Env) error {
		_, _, err := timeline.ApplyWriteRecords(env, &timeline.WriteRecords{Writes: []timeline.RecordWrite{{
			Partition: modelParts[0], Group: 1, Generation: id.running.Generation, Attempt: 1,
			Action: timeline.ActionStep, Event: timeline.Ref{Position: id.started}, Name: "charge",
		}}})
		return err
	})
}

// Extend shows that a running job keeps its delivery.
func (m *replaceModel) Extend(t *rapid.T) {
	id := m.drawRunning(t)
	want := timeline.Extended
	if id.cancelled {
		want = timeline.Already
	}
	claims := []wire.Claim{claimOf(id.running)}
	x := &wire.Extend{Topic: modelParts[0].Topic, Group: 1, Member: m.member, Claims: claims}
	outcomes, err := m.d.Extend(m.times(), m.e, x)
	if err != nil || outcomes[0] != want {
		t.Fatalf("the extension has the outcomes %v, %v", outcomes, err)
	}
}

func claimOf(d *wire.Delivery) wire.Claim {
	return wire.Claim{Position: d.Event.Position, Generation: d.Generation, Attempt: d.Attempt, ExtendMS: 60_000}
}

func (m *replaceModel) Answer(t *rapid.T) { m.answer(t, m.drawRunning(t), rapid.Bool().Draw(t, "ack")) }

func (m *replaceModel) answer(t *rapid.T, id *replacedID, ack bool) {
	d := id.running
	pos := d.Event.Position
	b := timeline.SettleBatch{Partition: d.Partition, Group: 1, Generation: d.Generation}
	want := timeline.Done
	if ack {
		b.Acks = []base.Position{pos}
		b.Attempts = []uint32{d.Attempt}
	} else {
		b.Failures = []timeline.Failure{
			{Position: pos, Kind: timeline.FailureNack, Attempt: d.Attempt, DelayMS: replaceBackoffMS},
		}
		want = timeline.Superseded
		if pos == id.owed || pos == id.started {
			want = timeline.Retrying
		}
	}
	if id.cancelled {
		want = timeline.Already
	}
	got := m.settle(&timeline.Settle{Batches: []timeline.SettleBatch{b}})[0]
	if got == timeline.Full {
		return
	}
	// The ack of a cancelled job counts until the cursor has passed that job.
	if got != want && !(id.cancelled && ack && got == timeline.Done) {
		t.Fatalf("the answer to %v has the outcome %d, want %d", pos, got, want)
	}
	id.running = nil
	if got == timeline.Retrying {
		id.backoff = pos
		return
	}
	id.started = base.Position{}
	if pos == id.owed {
		id.owed = base.Position{}
	}
}

// Leave ends the member's session, and with it all running attempts.
func (m *replaceModel) Leave(t *rapid.T) {
	m.d.Close(m.session, nil, math.MaxUint64)
	for _, id := range m.ids {
		id.running = nil
	}
	m.session.ID++
	m.member.ID++
	m.join(nil)
	m.PumpAll(t) // Otherwise the next leader would wait for the deadlines of the lost deliveries.
}

func (m *replaceModel) EndBackoffs(*rapid.T) {
	m.nowMS += replaceBackoffMS
	for _, id := range m.ids {
		id.backoff = base.Position{}
	}
}

func (m *replaceModel) times() Times { return Times{Mono: m.now, OracleMS: m.nowMS, ClockMS: m.nowMS} }

// ChangeLeader starts a dispatcher that knows only the log. The member returns only afterwards, so
// the new leader has had the chance to discard its jobs.
func (m *replaceModel) ChangeLeader(t *rapid.T) {
	m.d = New(Options{BatchEvents: rapid.IntRange(1, 4).Draw(t, "batch")})
	m.d.LongLists = true
	m.d.RecordsNames = true
	must(t, m.d.Resume(m.times(), m.e, modelParts[:1]))
	other := SessionID{Gateway: 2, ID: 1}
	must(t, m.d.Open(m.now, m.e, other, modelParts[:1], 1))
	m.d.Refresh(m.now, other, SessionUpdate{Granted: 100})
	_, err := m.d.Pump(m.now, m.e, m.nowMS, m.nowMS, func() bool { return false }, nil)
	must(t, err)
	m.d.Close(other, nil, 0)

	m.session = SessionID{Gateway: 1, ID: m.session.ID + 1}
	m.member.Reconnects++
	var claims []wire.Claim
	for _, name := range slices.Sorted(maps.Keys(m.ids)) {
		if d := m.ids[name].running; d != nil {
			claims = append(claims, claimOf(d))
		}
	}
	m.join(claims)
}

func (m *replaceModel) join(claims []wire.Claim) {
	must(m.t, m.d.Open(m.now, m.e, m.session, modelParts[:1], 1))
	must(m.t, m.d.Adopt(m.times(), m.e, m.session, m.member, claims))
	m.d.Refresh(m.now, m.session, SessionUpdate{Granted: 1 << 20, Taken: math.MaxUint64})
}

func (m *replaceModel) emit(b Batch) {
	for _, d := range b.Deliveries {
		id := m.ids[d.Event.MessageID]
		if d.Event.Position != id.next() {
			m.t.Fatalf("%v was delivered, although its ID has the state %+v", d.Event.Position, id)
		}
		id.running = &d
		id.cancelled = false
		if !d.Event.Flags.InReplacement() { // The leader would record it within a second.
			m.d.record(m.d.partitionFor(d.Partition, 1).items[d.Event.Position])
		}
	}
}

// pump delivers some events, and reports whether the dispatcher may have more to do.
func (m *replaceModel) pump() bool {
	opening := m.d.Opening()
	if opening != nil {
		b := m.e.NewBatch(true)
		must(m.t, timeline.ApplyOpenGroup(b, opening))
		must(m.t, b.Commit(false))
		m.d.Opened(opening, true)
		must(m.t, m.d.Changed(m.e, &command.GroupChange{Partition: modelParts[0], Group: 1}))
	}
	more, err := m.d.Pump(m.now, m.e, m.nowMS, m.nowMS, func() bool { return true }, m.emit)
	must(m.t, err)
	for c := m.d.Recording(m.now, m.nowMS); c != nil; c = m.d.Recording(m.now, m.nowMS) {
		b := m.e.NewBatch(true)
		must(m.t, timeline.ApplyAssign(b, &c.Assign))
		must(m.t, b.Commit(false))
		m.d.RecordingDone(c, true)
	}
	m.d.Refresh(m.now, m.session, SessionUpdate{Granted: 1 << 20, Taken: math.MaxUint64})
	return more
}

// PumpOnce leaves the dispatcher's reports pending.
func (m *replaceModel) PumpOnce(*rapid.T) { m.pump() }

// PumpAll checks that each job starts unless its ID, its backoff or its key holds it back.
func (m *replaceModel) PumpAll(t *rapid.T) {
	for range 20 {
		m.pump()
		if s := m.d.Reports(); s != nil {
			m.d.Reported(s, m.settle(s))
		}
	}
	for _, id := range m.ids {
		next := id.next()
		if next != (base.Position{}) && next != id.backoff && !m.keyIsBusy(id) {
			t.Fatalf("%v of %+v was not delivered under the policy %+v", next, id, m.policy)
		}
	}
}

func (m *replaceModel) keyIsBusy(id *replacedID) bool {
	if id.key == "" {
		return false
	}
	running := uint32(0)
	for _, other := range m.ids {
		if other == id || other.key != id.key {
			continue
		}
		if other.running != nil {
			running++
		}
		blocksOrder := other.running != nil || other.next() == other.backoff && other.backoff != base.Position{}
		if m.policy.Mode == timeline.Ordered && blocksOrder {
			return true
		}
	}
	return m.policy.KeyInFlight > 0 && running >= m.policy.KeyInFlight
}

func (m *replaceModel) Check(t *rapid.T) { must(t, m.d.checkInvariants()) }

func TestReplacementsMatchModel(t *testing.T) {
	property.Check(t, func(t *rapid.T) {
		m := newReplaceModel(t)
		t.Repeat(rapid.StateMachineActions(m))
		m.EndBackoffs(t)
		m.PumpAll(t)
	})
}

// The successors outnumber the ack window and the slots of their key, and still hold up neither
// other IDs nor the retries that they wait for.
func TestWaitingSuccessorsHoldUpNoOtherJob(t *testing.T) {
	property.Check(t, func(t *rapid.T) {
		m := newReplaceModel(t)
		for i := range 12 {
			id := &replacedID{name: fmt.Sprint("waiting", i)}
			if m.policy.Mode != timeline.Ordered {
				id.key = "k"
			}
			m.ids[id.name] = id
			m.enqueue(id)
			m.PumpAll(t)
			m.step(id)
			m.answer(t, id, false)
			m.enqueue(id)
			m.PumpAll(t)
		}
		m.EndBackoffs(t)
		m.PumpAll(t)
	})
}

// deleteEvent removes an event as retention does.
func (m *replaceModel) deleteEvent(pos base.Position) {
	key := keys.AppendPosition(keys.AppendPrefix(nil, keys.FamilyTimeline, keys.Partition(modelParts[0])), pos)
	b := m.e.NewBatch(true)
	must(m.t, b.Delete(key))
	must(m.t, b.Commit(false))
	_, exists, err := timeline.ReadEvent(m.e, modelParts[0], pos)
	if exists || err != nil {
		m.t.Fatalf("the event at %v is not deleted: %v", pos, err)
	}
}

// However the attempt of a cancelled job ends, the next job with its ID starts then, and no sooner.
func TestCancelledJobKeepsItsIDUntilItsAttemptEnds(t *testing.T) {
	property.Check(t, func(t *rapid.T) {
		m := newReplaceModel(t)
		id := m.ids["a"]
		m.enqueue(id)
		m.PumpAll(t)
		if rapid.Bool().Draw(t, "successor") {
			m.enqueue(id)
		}
		m.cancel(id)
		m.publish(id, timeline.NewEvent{Replace: rapid.Bool().Draw(t, "replace")})
		m.PumpAll(t)
		if rapid.Bool().Draw(t, "failover") {
			if rapid.Bool().Draw(t, "retention") {
				m.deleteEvent(id.running.Event.Position)
			}
			m.ChangeLeader(t)
			m.PumpAll(t)
		}
		l := m.d.partitionFor(modelParts[0], 1)
		limitsKey := id.key != "" && l.slotsPerKey() > 0
		if !limitsKey && l.countedInFlight()+l.unlisted != 0 {
			t.Fatalf("the jobs take %d slots and %d places in the window", l.countedInFlight(), l.unlisted)
		}
		switch end := rapid.SampledFrom([]string{"ack", "nack", "deadline", "leave"}).Draw(t, "end"); end {
		case "deadline":
			m.now = m.now.Add(time.Hour)
			m.d.Refresh(m.now, m.session, SessionUpdate{Granted: 1 << 20, Taken: math.MaxUint64})
			m.d.Expire(m.now, m.emit)
			id.running = nil
		case "leave":
			m.Leave(t)
		default:
			m.answer(t, id, end == "ack")
		}
		m.PumpAll(t)
		if id.running == nil || id.cancelled || len(l.cancelledRuns) > 0 {
			t.Fatalf("the ID has the state %+v, and the cancelled runs are %v", id, l.cancelledRuns)
		}
	})
}
