package dispatch

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"pgregory.net/rapid"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/disk/engine"
	"github.com/almanacdb/almanac/internal/network/admission"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
	"github.com/almanacdb/almanac/internal/test/memengine"
	"github.com/almanacdb/almanac/internal/test/property"
)

// The model uses a dispatcher as a replica does, over real timelines. For every event it knows
// which session has it, how often it was delivered, and whether it is settled. It checks every
// delivery. Group 2 is in ordered mode, and group 1 may limit its keys.

const modelTimeout = time.Second

var modelPolicy = timeline.Policy{
	AckDeadlineMS: modelTimeout.Milliseconds(), Window: 12, RetryLimit: 9, MaxAttempts: 3, MaxDeliveries: 5,
	BackoffMS: 2, BackoffMaxMS: 4,
}

func policyOf(g base.GroupID) timeline.Policy {
	p := modelPolicy
	p.Mode = timeline.Mode(g)
	return p
}

var modelParts = []base.PartitionID{{Topic: 7, Partition: 0}, {Topic: 7, Partition: 1}, {Topic: 7, Partition: 2}}

// laneKey names a group in a partition.
type laneKey struct {
	part  base.PartitionID
	group base.GroupID
}

type modelSession struct {
	id      SessionID
	group   base.GroupID
	parts   []base.PartitionID
	granted uint64
	sent    uint64
	taken   uint64
	seen    clock.Mono
	moved   clock.Mono // its application showed then that it works, or had nothing yet
	pulse   uint64
}

type holder struct {
	session SessionID
	number  uint64
	until   clock.Mono // 0: the application has not taken it
}

type modelLane struct {
	settled  map[base.Position]bool
	held     map[base.Position]holder
	attempts map[base.Position]uint32
	back     map[base.Position]bool // it came back uncounted
	last     base.Position          // of first hand-outs
	retries  map[base.Position]timeline.Retry
	blocking map[base.Position]bool // dead events that block their keys

	generation uint64
}

type model struct {
	t        *rapid.T
	e        engine.Engine
	d        *Dispatcher
	now      clock.Mono
	clockMS  int64 // of the range
	nowMS    int64 // of the oracle, which may be behind
	stamp    base.Timestamp
	events   map[base.PartitionID][]base.Position
	keys     map[base.PartitionID]map[base.Position]string
	lanes    map[laneKey]*modelLane
	sessions []*modelSession
	gone     []goneDelivery // of the ordered group
	nextID   uint64
	fresh    map[laneKey]bool                            // lanes with a first hand-out in the pump under way
	out      map[base.PartitionID]map[base.Position]bool // events that were handed out in this term
	memory   *admission.Pool                             // nil: unbounded
	policy   timeline.Policy                             // of group 1
	limited  bool                                        // group 1 has limited its keys at some time
}

func newModel(t *rapid.T) *model {
	m := &model{
		t: t, e: memengine.New(memengine.Options{}), now: clock.Mono(time.Second), clockMS: 1000,
		events: make(map[base.PartitionID][]base.Position), keys: make(map[base.PartitionID]map[base.Position]string),
		lanes: make(map[laneKey]*modelLane),
		fresh: make(map[laneKey]bool),
	}
	if n := rapid.Int64Range(0, 20).Draw(t, "memory"); n > 0 {
		m.memory = admission.NewPool(n * itemBytes)
	}
	for g := base.GroupID(1); g <= 2; g++ {
		policy := policyOf(g)
		if rapid.Bool().Draw(t, "unbounded") {
			policy.RetryLimit = 0
		}
		if createGroup(t, m.e, g, policy, modelParts...); g == 1 {
			m.policy = policy
		}
		for _, p := range modelParts {
			m.lanes[laneKey{p, g}] = &modelLane{
				settled: make(map[base.Position]bool), retries: make(map[base.Position]timeline.Retry),
				blocking: make(map[base.Position]bool),
			}
		}
	}
	m.begin()
	m.LimitKeys(t)
	return m
}

// LimitKeys changes the limit per key of group 1.
func (m *model) LimitKeys(t *rapid.T) {
	m.policy.Version++
	m.policy.KeyInFlight = rapid.Uint32Range(0, 2).Draw(t, "slots")
	m.limited = m.limited || m.policy.KeyInFlight > 0
	createGroup(t, m.e, 1, m.policy, modelParts...)
	for _, p := range modelParts {
		must(t, m.d.Changed(m.e, &command.GroupChange{Partition: p, Group: 1}))
	}
}

// begin starts a term with a new dispatcher.
func (m *model) begin() {
	m.d = New(Options{
		SessionTimeout: 2 * modelTimeout,
		BatchEvents:    rapid.IntRange(1, 6).Draw(m.t, "batch"), BatchBytes: 200, Memory: m.memory,
	})
	m.d.LongLists = true
	m.out = make(map[base.PartitionID]map[base.Position]bool)
	for _, p := range modelParts {
		m.out[p] = make(map[base.Position]bool)
	}
	m.beginLanes()
}

func (m *model) beginLanes() {
	m.sessions = nil
	for _, l := range m.lanes {
		l.begin()
	}
}

// begin forgets all but what the log knows.
func (l *modelLane) begin() {
	l.held, l.attempts = make(map[base.Position]holder), make(map[base.Position]uint32)
	l.back = make(map[base.Position]bool)
	l.last = base.Position{}
	for pos, e := range l.retries {
		l.attempts[pos], l.back[pos] = e.Deliveries, true
	}
}

func (m *model) emit(o Batch) {
	i := slices.IndexFunc(m.sessions, func(s *modelSession) bool { return s.id == o.Session })
	if i < 0 {
		m.t.Fatalf("session %v got something and is not open", o.Session)
	}
	s := m.sessions[i]
	if o.End != nil {
		if len(o.Deliveries) > 0 || s.seen.Add(2*modelTimeout) > m.now {
			m.t.Fatalf("session %v was ended, last seen %v ago: %v", s.id, m.now.Sub(s.seen), o.End)
		}
		m.forget(s, s.taken)
		return
	}
	if o.First != s.sent {
		m.t.Fatalf("session %v got a batch numbered %d after %d deliveries", s.id, o.First, s.sent)
	}
	for _, d := range o.Deliveries {
		m.delivered(s, d.Partition, d.Event.Position, d.Attempt)
	}
}

func (m *model) delivered(s *modelSession, p base.PartitionID, pos base.Position, attempt uint32) {
	if s.sent++; s.sent > s.granted {
		m.t.Fatalf("session %v got %d deliveries for %d credits", s.id, s.sent, s.granted)
	}
	if !slices.Contains(s.parts, p) {
		m.t.Fatalf("session %v got an event of partition %v", s.id, p)
	}
	k := laneKey{p, s.group}
	l := m.lanes[k]
	h, held := l.held[pos]
	switch {
	case pos.DueMS > m.nowMS:
		m.t.Fatalf("%v of %v was handed out at %d, before it was due", pos, k, m.nowMS)
	case l.settled[pos]:
		m.t.Fatalf("%v of %v was handed out after it was acked", pos, k)
	case l.retries[pos].NotBeforeMS > m.nowMS:
		m.t.Fatalf("%v of %v was handed out at %d and should wait until %d",
			pos, k, m.nowMS, l.retries[pos].NotBeforeMS)
	case held:
		m.t.Fatalf("%v of %v was handed to %v while %v holds it", pos, k, s.id, h.session)
	case attempt != l.attempts[pos]+1:
		m.t.Fatalf("%v of %v: attempt %d after %d", pos, k, attempt, l.attempts[pos])
	case k.group == 1 && !m.limited && attempt == 1 && pos.Compare(l.last) <= 0 && !l.back[pos]:
		m.t.Fatalf("%v of %v was first handed out after %v", pos, k, l.last)
	}
	m.inTurn(k, pos)
	if attempt == 1 && !l.back[pos] {
		l.last = pos
		// The window limits reading. A group with a limit per key may have read the event long ago.
		if k.group != 1 || !m.limited {
			m.fresh[k] = true
		}
	}
	m.out[p][pos] = true
	delete(l.back, pos)
	l.attempts[pos] = attempt
	l.held[pos] = holder{session: s.id, number: s.sent - 1}
}

// inTurn checks that a group in ordered mode is done with all earlier events of the same key,
// and that the other group keeps its limit per key.
func (m *model) inTurn(k laneKey, pos base.Position) {
	key := m.keys[k.part][pos]
	if key == "" {
		return
	}
	if k.group == 1 {
		running := uint32(0)
		for other := range m.lanes[k].held {
			if m.keys[k.part][other] == key {
				running++
			}
		}
		if limit := m.policy.KeyInFlight; limit > 0 && running >= limit {
			m.t.Fatalf("%v of %v was handed out while %d events of key %s were in flight", pos, k, running, key)
		}
		return
	}
	if m.blockedByLetter(k, key) {
		m.t.Fatalf("%v of %v was handed out while a dead letter blocked its key %s", pos, k, key)
	}
	for _, other := range m.events[k.part] {
		if m.keys[k.part][other] != key || other == pos {
			continue
		}
		if _, held := m.lanes[k].held[other]; held || other.Compare(pos) < 0 && !m.lanes[k].settled[other] {
			m.t.Fatalf("%v of %v was handed out before %v was settled, and both have key %s", pos, k, other, key)
		}
	}
}

// giveBack returns deliveries of a session that no application got.
func (m *model) giveBack(s *modelSession, numbers []wire.Numbers) {
	for _, l := range m.lanes {
		for pos, h := range l.held {
			returned := func(n wire.Numbers) bool { return n.From <= h.number && h.number < n.To }
			if h.session == s.id && h.until == 0 && slices.ContainsFunc(numbers, returned) {
				delete(l.held, pos)
				l.attempts[pos]--
				l.back[pos] = true
			}
		}
	}
}

func (m *model) take(s *modelSession, below uint64) {
	if below > s.taken {
		s.taken, s.moved = below, m.now
	}
	for _, l := range m.lanes {
		for pos, h := range l.held {
			if h.session == s.id && h.until == 0 && h.number < s.taken {
				h.until = m.now.Add(modelTimeout)
				l.held[pos] = h
			}
		}
	}
}

// someNumbers draws deliveries of a session, some of which may have gone back before.
func someNumbers(t *rapid.T, s *modelSession) (list []wire.Numbers) {
	for range rapid.IntRange(0, 2).Draw(t, "intervals") {
		from := rapid.Uint64Range(0, s.sent).Draw(t, "from")
		list = append(list, wire.Numbers{From: from, To: from + rapid.Uint64Range(0, 4).Draw(t, "returned")})
	}
	return list
}

// forget ends a session whose application took the deliveries below a number. In the shared group,
// the others are as if they had never been.
func (m *model) forget(s *modelSession, taken uint64) {
	m.sessions = slices.DeleteFunc(m.sessions, func(t *modelSession) bool { return t == s })
	for k, l := range m.lanes {
		for pos, h := range l.held {
			if h.session != s.id {
				continue
			}
			if k.group == 2 {
				m.gone = append(m.gone, goneDelivery{k, pos, l.generation, l.attempts[pos]})
			}
			if h.number >= taken {
				m.spare(k, l, pos)
			}
			delete(l.held, pos)
		}
	}
}

func (m *model) Publish(t *rapid.T) {
	m.stamp++
	p := rapid.SampledFrom(modelParts).Draw(t, "partition")
	var batch timeline.Batch
	batch.Partition = p
	for range rapid.IntRange(1, 8).Draw(t, "events") {
		batch.Events = append(batch.Events, timeline.NewEvent{
			OrderingKey: []byte(rapid.SampledFrom([]string{"", "a", "b"}).Draw(t, "key")),
			DueMS:       m.clockMS + rapid.Int64Range(-3, 6).Draw(t, "due"),
			Payload:     make([]byte, rapid.IntRange(0, 90).Draw(t, "payload")),
		})
	}
	if m.keys[p] == nil {
		m.keys[p] = make(map[base.Position]string)
	}
	for i, done := range publish(t, m.e, m.clockMS, batch) {
		m.events[p] = append(m.events[p], done.Position)
		m.keys[p][done.Position] = string(batch.Events[i].OrderingKey)
	}
	slices.SortFunc(m.events[p], base.Position.Compare)
	m.d.Raised(p)
}

func (m *model) raised() {
	for _, p := range modelParts {
		m.d.Raised(p)
	}
}

func (m *model) Raise(t *rapid.T) {
	m.clockMS += rapid.Int64Range(1, 4).Draw(t, "ms")
	m.raised()
}

func (m *model) Open(t *rapid.T) {
	m.nextID++
	s := &modelSession{
		id: SessionID{Gateway: base.NodeID(1 + m.nextID%2), ID: m.nextID}, seen: m.now,
		group: base.GroupID(rapid.IntRange(1, 2).Draw(t, "group")), granted: rapid.Uint64Range(0, 8).Draw(t, "granted"),
		parts: rapid.SliceOfN(rapid.SampledFrom(modelParts), 1, 4).Draw(t, "partitions"), // one may come twice
	}
	m.open(s)
	m.propose(t)
}

func (m *model) open(s *modelSession) {
	if err := m.d.Open(m.now, m.e, s.id, s.parts, s.group); err != nil {
		m.t.Fatal(err)
	}
	s.moved = m.now
	m.sessions = append(m.sessions, s)
	m.tell(s, SessionUpdate{Granted: s.granted})
}

// Propose tries again to let lanes of the ordered group hand out.
func (m *model) Propose(t *rapid.T) {
	if !m.propose(t) {
		t.Skip()
	}
}

// propose lets new lanes of the ordered group hand out, unless the command is lost. It returns
// false if there are none.
func (m *model) propose(t *rapid.T) bool {
	o := m.d.Opening()
	if o == nil {
		return false
	}
	if rapid.IntRange(0, 3).Draw(t, "lost") == 0 {
		m.d.Opened(o, false)
	} else {
		m.openGroups(o)
	}
	return true
}

func (m *model) openGroups(o *timeline.OpenGroup) {
	b := m.e.NewBatch(true)
	must(m.t, timeline.ApplyOpenGroup(b, o))
	must(m.t, b.Commit(false))
	m.d.Opened(o, true)
	for _, l := range o.Partitions {
		if len(m.lanes[laneKey{l.Partition, l.Group}].held) > 0 {
			m.t.Fatalf("%v was opened and handed out before", l)
		}
		m.lanes[laneKey{l.Partition, l.Group}].generation++
		must(m.t, m.d.Changed(m.e, &command.GroupChange{Partition: l.Partition, Group: l.Group}))
	}
}

func (m *model) Refresh(t *rapid.T) {
	if len(m.sessions) == 0 {
		t.Skip()
	}
	s := rapid.SampledFrom(m.sessions).Draw(t, "session")
	// An old refresh may come late: the sum of credits only rises.
	granted := s.granted + rapid.Uint64Range(0, 6).Draw(t, "more") - min(s.granted,
		rapid.Uint64Range(0, 2).Draw(t, "less"))
	s.granted, s.seen = max(s.granted, granted), m.now
	n := SessionUpdate{
		Granted: granted, Taken: rapid.Uint64Range(0, s.sent).Draw(t, "taken"),
		Heartbeat: rapid.Uint64Range(0, s.pulse+1).Draw(t, "pulse"), Returned: someNumbers(t, s),
	}
	if n.Heartbeat > s.pulse {
		s.pulse, s.moved = n.Heartbeat, m.now
	}
	m.giveBack(s, n.Returned)
	m.take(s, n.Taken)
	m.tell(s, n)
}

func (m *model) tell(s *modelSession, n SessionUpdate) {
	if next, ok := m.d.Refresh(m.now, s.id, n); !ok || next != s.sent {
		m.t.Fatalf("session %v was sent %d, not %d, and is open: %v", s.id, s.sent, next, ok)
	}
}

func (m *model) Return(t *rapid.T) {
	if len(m.sessions) == 0 {
		t.Skip()
	}
	s := rapid.SampledFrom(m.sessions).Draw(t, "session")
	numbers := someNumbers(t, s)
	m.giveBack(s, numbers)
	m.d.Return(s.id, numbers...)
}

func (m *model) Close(t *rapid.T) {
	if len(m.sessions) == 0 {
		t.Skip()
	}
	s := rapid.SampledFrom(m.sessions).Draw(t, "session")
	numbers := someNumbers(t, s)
	m.giveBack(s, numbers)
	taken := rapid.Uint64Range(0, s.sent).Draw(t, "taken")
	m.d.Close(s.id, numbers, taken)
	m.forget(s, taken)
}

// Nack refuses an event that a session has.
func (m *model) Nack(t *rapid.T) {
	k := laneKey{
		rapid.SampledFrom(modelParts).Draw(t, "partition"), base.GroupID(rapid.IntRange(1, 2).Draw(t, "group")),
	}
	l := m.lanes[k]
	for _, pos := range m.events[k.part] {
		if _, ok := l.held[pos]; ok && rapid.Bool().Draw(t, "nack") {
			s := &timeline.Settle{Batches: []timeline.SettleBatch{{Partition: k.part, Group: k.group,
				Generation: timeline.InRound(l.generation, timeline.AnyRound), Failures: []timeline.Failure{
					{Position: pos, Kind: timeline.FailureNack, Attempt: l.attempts[pos]},
				}}}}
			if f := &s.Batches[0].Failures[0]; rapid.Bool().Draw(t, "snooze") {
				f.Kind, f.DelayMS = timeline.FailureSnooze, rapid.SampledFrom([]int64{0, 100}).Draw(t, "delay")
			} else if rapid.Bool().Draw(t, "last") {
				f.Kind = timeline.FailureGiveUp
				f.DelayMS = rapid.SampledFrom([]int64{timeline.NoAttemptsLeft, 0}).Draw(t, "exhausted")
			}
			if out := m.fail(s); out[0] == timeline.Full || out[0] == timeline.Already {
				t.Fatalf("a nack of %v of %v was answered %d", pos, k, out[0])
			}
		}
	}
}

// Redrive gives a dead letter to its group once more, or purges it.
func (m *model) Redrive(t *rapid.T) {
	k := laneKey{
		rapid.SampledFrom(modelParts).Draw(t, "partition"), base.GroupID(rapid.IntRange(1, 2).Draw(t, "group")),
	}
	var dead []timeline.DeadLetter
	must(t, timeline.ScanDead(m.e, k.part, k.group, 0, func(d timeline.DeadLetter) bool {
		dead = append(dead, d)
		return true
	}))
	if len(dead) == 0 {
		t.Skip()
	}
	m.changeLetter(k, rapid.SampledFrom(dead).Draw(t, "letter"), rapid.IntRange(0, 2).Draw(t, "purge") > 0)
}

// fail applies failures and tells the dispatcher.
func (m *model) fail(s *timeline.Settle) []timeline.Outcome {
	out := settle(m.t, m.e, m.clockMS, s)
	rest := out
	for i := range s.Batches {
		b := &s.Batches[i]
		l := m.lanes[laneKey{b.Partition, b.Group}]
		change := command.GroupChange{Partition: b.Partition, Group: b.Group}
		for j, f := range b.Failures {
			switch rest[j] {
			case timeline.Dead:
				l.settled[f.Position] = true
				gaveUp := f.Kind == timeline.FailureGiveUp && f.DelayMS != timeline.NoAttemptsLeft
				l.blocking[f.Position] = b.Group == 2 && !gaveUp
				delete(l.held, f.Position)
				delete(l.retries, f.Position)
				change.Settled = append(change.Settled, f.Position)
			case timeline.Retrying:
				e, ok, err := timeline.ReadRetry(m.e, b.Partition, b.Group, f.Position)
				if err != nil || !ok {
					m.t.Fatalf("%v has no entry in the retry list: %v", f.Position, err)
				}
				l.retries[f.Position] = e
				if f.Kind != timeline.FailureAside {
					delete(l.held, f.Position)
				}
				change.Retrying = append(change.Retrying, f.Position)
			}
		}
		rest = rest[b.Len():]
		must(m.t, m.d.Changed(m.e, &change))
	}
	return out
}

// Report tells the log what the dispatcher found out, or the command gets lost.
func (m *model) Report(t *rapid.T) {
	lost := rapid.IntRange(0, 3).Draw(t, "lost") == 0
	for s := m.d.Reports(); s != nil; s = m.d.Reports() {
		if lost {
			m.d.Reported(s, nil)
			return
		}
		m.d.Reported(s, m.fail(s))
	}
}

// Ack acks any due event: one that a session has, one that returned, or one that nobody got.
func (m *model) Ack(t *rapid.T) {
	k := laneKey{
		rapid.SampledFrom(modelParts).Draw(t, "partition"), base.GroupID(rapid.IntRange(1, 2).Draw(t, "group")),
	}
	if len(m.events[k.part]) == 0 {
		t.Skip()
	}
	m.ack(k, rapid.SliceOfN(rapid.SampledFrom(m.events[k.part]), 1, 4).Draw(t, "positions"))
}

func (m *model) ack(k laneKey, ps []base.Position) {
	l := m.lanes[k]
	var attempts []uint32
	for _, pos := range ps {
		attempts = append(attempts, l.attempts[pos])
	}
	m.ackOf(k, timeline.InRound(l.generation, timeline.AnyRound), ps, attempts)
}

func (m *model) ackOf(k laneKey, generation uint64, ps []base.Position, attempts []uint32) {
	l := m.lanes[k]
	b := timeline.SettleBatch{Partition: k.part, Group: k.group, Generation: generation, Acks: ps, Attempts: attempts}
	out := settle(m.t, m.e, m.clockMS, &timeline.Settle{Batches: []timeline.SettleBatch{b}})
	for i, o := range out {
		if o == timeline.Done {
			l.settled[ps[i]] = true
			delete(l.held, ps[i])
			delete(l.retries, ps[i])
		}
	}
	if !m.d.Idle() { // as a replica asks, to save itself the work
		if err := m.d.Changed(m.e, &command.GroupChange{
			Partition: k.part, Group: k.group, Settled: settled(ps, out),
		}); err != nil {
			m.t.Fatal(err)
		}
	}
}

func (m *model) Pump(t *rapid.T) {
	m.nowMS = max(m.nowMS, m.clockMS-rapid.Int64Range(0, 5).Draw(t, "ahead"))
	m.pump(rapid.Bool().Draw(t, "lease"))
}

func (m *model) pump(lease bool) bool {
	requested := 0
	clear(m.fresh)
	more, err := m.d.Pump(m.now, m.e, m.clockMS, m.nowMS, func() bool { requested++; return lease }, func(o Batch) {
		if requested != 1 || !lease {
			m.t.Fatalf("something left with the lease asked %d times and answered %v", requested, lease)
		}
		m.emit(o)
	})
	if err != nil {
		m.t.Fatal(err)
	}
	for k := range m.fresh {
		l := m.d.partitionFor(k.part, k.group)
		// If the window is full, only the lowest unsettled event may be delivered.
		if marks := int(l.group.Acked); l.unlisted > 1 && marks+l.unlisted > int(modelPolicy.Window) {
			m.t.Fatalf("%v: %d acks out of order, %d unsettled, the window is %d",
				k, marks, l.unlisted, modelPolicy.Window)
		}
		if len(l.items) > int(l.group.Policy.RetryLimit) {
			m.t.Fatalf("%v: %d events may have to be tried again, the limit is %d",
				k, len(l.items), modelPolicy.RetryLimit)
		}
	}
	return more
}

func (m *model) Expire(t *rapid.T) {
	m.now = m.now.Add(rapid.SampledFrom([]time.Duration{modelTimeout / 3, modelTimeout, 2 * modelTimeout}).
		Draw(t, "passed"))
	for _, l := range m.lanes {
		for pos, h := range l.held {
			if h.until != 0 && h.until <= m.now {
				delete(l.held, pos)
			}
		}
	}
	m.d.Expire(m.now, m.emit)
	for k, l := range m.lanes {
		for pos, h := range l.held {
			dl := m.d.partitionFor(k.part, k.group)
			if dl == nil || dl.items[pos] == nil || dl.items[pos].flight != nil {
				continue
			}
			i := slices.IndexFunc(m.sessions, func(s *modelSession) bool { return s.id == h.session })
			if s := m.sessions[i]; h.until != 0 || m.now.Sub(s.moved) <= modelTimeout {
				m.t.Fatalf("%v of %v was taken from %v, which moved %v ago", pos, k, s.id, m.now.Sub(s.moved))
			}
			delete(l.held, pos) // it may take the event yet, so the next delivery has another number
		}
	}
}

// LateAck repeats the ack of a delivery to the ordered group whose member is gone. It must not
// settle what another member has.
func (m *model) LateAck(t *rapid.T) {
	if len(m.gone) == 0 {
		t.Skip()
	}
	g := rapid.SampledFrom(m.gone).Draw(t, "delivery")
	l := m.lanes[g.laneKey]
	h, held := l.held[g.pos]
	if m.ackOf(g.laneKey, g.generation, []base.Position{g.pos}, []uint32{g.attempt}); held && l.settled[g.pos] {
		t.Fatalf("%v of %v was settled by a member that is gone, and %v has it", g.pos, g.laneKey, h.session)
	}
}

// goneDelivery is one whose member is gone.
type goneDelivery struct {
	laneKey
	pos        base.Position
	generation uint64
	attempt    uint32
}

// spare ends a delivery that no application took. In the shared group it is as if it had never
// been.
func (m *model) spare(k laneKey, l *modelLane, pos base.Position) {
	delete(l.held, pos)
	if k.group == 1 {
		l.attempts[pos]--
		l.back[pos] = true
	}
}

// StepDown ends the term. The next one starts with only the timelines. If the range is split
// instead, the dispatcher goes on, and still knows what it may have handed out.
func (m *model) StepDown(t *rapid.T) {
	ended := map[SessionID]bool{}
	m.d.EndAll(fault.NotLeaderOf(1, 2), func(o Batch) { ended[o.Session] = o.End != nil })
	for _, s := range m.sessions {
		if !ended[s.id] {
			t.Fatalf("session %v was not told", s.id)
		}
	}
	if len(ended) != len(m.sessions) || !m.d.Idle() {
		t.Fatalf("%d sessions of %d were ended", len(ended), len(m.sessions))
	}
	if rapid.Bool().Draw(t, "split") {
		m.beginLanes()
		return
	}
	m.begin()
}

// Check compares the dispatcher's state with the model's, event by event.
func (m *model) Check(t *rapid.T) {
	if err := m.d.checkInvariants(); err != nil {
		t.Fatal(err)
	}
	items := 0
	defer func() {
		if m.memory != nil && m.memory.Used() != int64(items*itemBytes) {
			t.Fatalf("%d bytes are taken for %d events", m.memory.Used(), items)
		}
	}()
	for p, out := range m.out {
		for pos := range out {
			if !m.d.MayHaveDelivered(p, pos) {
				t.Fatalf("%v of partition %v was handed out, and the dispatcher does not know it", pos, p)
			}
		}
	}
	for k, l := range m.lanes {
		dl := m.d.partitionFor(k.part, k.group)
		if dl == nil {
			if len(l.held) > 0 {
				t.Fatalf("%v: events are held and the lane is gone", k)
			}
			if m.memory != nil { // it may have been dropped because memory was short
				l.begin()
			}
			continue
		}
		items += len(dl.items)
		for _, pos := range m.events[k.part] {
			m.checkEvent(t, k, l, dl, pos)
		}
		flying := 0
		for _, it := range dl.items {
			if it.flight != nil {
				flying++
			}
		}
		if flying != len(l.held) || flying != dl.inFlight {
			t.Fatalf("%v: %d in flight, %d held", k, flying, len(l.held))
		}
	}
}

func (m *model) checkEvent(t *rapid.T, k laneKey, l *modelLane, dl *partitionDispatcher, pos base.Position) {
	var places []string
	if it := dl.items[pos]; it != nil {
		_, waits := dl.waiting.find(it)
		switch {
		case it.flight != nil && !waits:
			places = append(places, "in flight")
			if h := l.held[pos]; h.session != it.flight.session.id {
				t.Fatalf("%v of %v is in flight to %v, held by %v", pos, k, it.flight.session.id, h.session)
			}
		case waits != it.outstanding():
			places = append(places, "waiting, or to be reported")
		case dl.keyQueues[it.key] != nil && slices.Contains(dl.keyQueues[it.key].rest, it),
			slices.Contains(dl.ahead, it):
			places = append(places, "in line")
		}
		if e, listed := l.retries[pos]; listed != it.listed() || e.Failures != it.failures {
			t.Fatalf("%v of %v is %+v, the log says %+v", pos, k, it, e)
		}
	}
	_, marked := l.retries[pos]
	if marked && (dl.retriesUnread || dl.group.Indexed && m.findable(k, dl, pos)) && len(places) == 0 {
		places = append(places, "in the list that is yet to be read")
	}
	if marked = marked && dl.skipMarks; pos.Compare(dl.scan) > 0 && !marked { // the scan will pass over its mark
		places = append(places, "above scan")
		if pos.DueMS <= m.clockMS && !dl.more {
			t.Fatalf("%v of %v is due and would not be looked for", pos, k)
		}
	}
	switch {
	case l.settled[pos]:
		if len(places) > 0 && (places[0] != "above scan" || !dl.skipMarks) {
			t.Fatalf("%v of %v is settled and %v", pos, k, places)
		}
	case len(places) != 1:
		t.Fatalf("%v of %v (clock %d) is %v", pos, k, m.clockMS, places)
	}
}

// findable reports whether the dispatcher will find an untracked entry of an indexed retry list in
// time, in one of the three ways that spill.go names.
func (m *model) findable(k laneKey, dl *partitionDispatcher, pos base.Position) bool {
	e, _, err := timeline.ReadRetry(m.e, k.part, k.group, pos)
	must(m.t, err)
	follows := timeline.RetryTurn{NotBeforeMS: e.NotBeforeMS, Position: pos}.Compare(dl.loaded) > 0
	if follows && dl.nextLoadMS <= e.NotBeforeMS && dl.busy {
		return true
	}
	if q := dl.keyQueues[e.KeyHash]; q != nil && q.spilled && q.from.Compare(pos) <= 0 &&
		(q.refilling || q.used >= dl.slotsPerKey()) && (!follows || dl.ordered()) {
		return true
	}
	if m.blockedByLetter(k, m.keys[k.part][pos]) {
		return true
	}
	return dl.ordered() && e.KeyHash != 0 && slices.ContainsFunc(m.events[k.part], func(o base.Position) bool {
		return o.Compare(pos) < 0 && m.keys[k.part][o] == m.keys[k.part][pos] && !m.lanes[k].settled[o]
	})
}

// drain closes all sessions, opens new ones, and acks everything until nothing is left. No
// event may be missing.
func (m *model) drain() {
	for _, s := range slices.Clone(m.sessions) {
		m.d.Close(s.id, nil, s.taken)
		m.forget(s, s.taken)
	}
	m.Check(m.t)
	for g := base.GroupID(1); g <= 2; g++ {
		m.nextID++
		m.open(&modelSession{id: SessionID{ID: m.nextID}, group: g, parts: modelParts, granted: 1 << 20, seen: m.now})
	}
	for again := true; again; again = m.endBlocks() {
		m.ackAll()
	}
}

// ackAll acks events until no more are delivered. Only those of blocked keys may be left.
func (m *model) ackAll() {
	rounds := 0
	for again := true; again; {
		rounds++
		if rounds > 10_000 {
			m.t.Fatal("the dispatcher never runs out of work")
		}
		if o := m.d.Opening(); o != nil {
			m.openGroups(o)
		}
		m.clockMS += 4 // the longest pause
		m.nowMS = m.clockMS
		m.raised()
		for s := m.d.Reports(); s != nil; s = m.d.Reports() {
			m.d.Reported(s, m.fail(s))
			again = true
		}
		more := m.pump(true)
		again = m.d.NextReady() != 0 || len(m.d.reports) > 0 || more
		for k, l := range m.lanes {
			var ps []base.Position
			for pos := range l.held {
				ps = append(ps, pos)
			}
			if len(ps) > 0 {
				m.ack(k, ps)
				again = true
			}
		}
	}
	for k, l := range m.lanes {
		for _, pos := range m.events[k.part] {
			if pos.DueMS <= m.clockMS && !l.settled[pos] && !m.mayWait(k, pos) {
				m.t.Fatalf("%v of %v was lost", pos, k)
			}
		}
	}
}

// Run a million steps with -rapid.steps=100 -rapid.checks=10000.
func TestModel(t *testing.T) {
	property.Check(t, func(t *rapid.T) {
		m := newModel(t)
		t.Repeat(rapid.StateMachineActions(m))
		m.drain()
	})
}

// createGroup, publish and settle do directly what a range does when it applies a command.

func eventEnv(b engine.Batch, clockMS int64) timeline.Env {
	return timeline.NewEnv(b, base.TimestampAt(clockMS), &base.TopicPolicy{}, timeline.BlockedKeysLevel, false)
}

func createGroup(t fataler, e engine.Engine, g base.GroupID, p timeline.Policy, parts ...base.PartitionID) {
	b := e.NewBatch(true)
	err := timeline.ApplyCreateGroup(eventEnv(b, 0), &timeline.CreateGroup{
		Group: g, Start: timeline.Start{Rule: timeline.StartEarliest}, Policy: p, Partitions: parts,
	})
	must(t, err)
	must(t, b.Commit(false))
}

func publish(t fataler, e engine.Engine, clockMS int64, batches ...timeline.Batch) []timeline.Published {
	b := e.NewBatch(true)
	done, err := timeline.ApplyPublish(eventEnv(b, clockMS), 1,
		&timeline.Publish{Batches: batches})
	must(t, err)
	must(t, b.Commit(false))
	return done
}

func settle(t fataler, e engine.Engine, clockMS int64, s *timeline.Settle) []timeline.Outcome {
	b := e.NewBatch(true)
	out, err := timeline.ApplySettle(eventEnv(b, clockMS), s)
	must(t, err)
	must(t, b.Commit(false))
	return out
}

// settled returns the positions that an ack settled, or an earlier one.
func settled(ps []base.Position, out []timeline.Outcome) (done []base.Position) {
	for i, o := range out {
		if o == timeline.Done || o == timeline.Already {
			done = append(done, ps[i])
		}
	}
	return done
}

type fataler interface{ Fatal(...any) }

func must(t fataler, err error) {
	if err != nil {
		t.Fatal(err)
	}
}

func (k laneKey) String() string { return fmt.Sprintf("partition %v, group %d", k.part, k.group) }
