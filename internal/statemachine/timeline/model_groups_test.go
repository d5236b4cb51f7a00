package timeline

import (
	"maps"
	"math"
	"slices"

	"pgregory.net/rapid"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// The groups of the model. A group is a set of settled events, a set of those to retry, and a list
// of dead letters. It settles one delivery after the other.

type modelGroup struct {
	start   StartRule // 0: deleted
	resets  uint64
	policy  Policy
	cursor  base.Position
	settled map[base.Position]bool // above the cursor, and those to retry too
	retries map[base.Position]Retry
	dead    []DeadLetter
	buried  uint64 // number of dead letters ever
	dropped uint64

	blocksKeys bool // the range has reached BlockedKeysLevel
}

func drawPolicy(t *rapid.T) Policy {
	return Policy{
		Window: rapid.Uint32Range(1, 4).Draw(t, "window"), RetryLimit: rapid.Uint32Range(1, 3).Draw(t, "retry limit"),
		MaxAttempts:   rapid.Uint32Range(1, 3).Draw(t, "attempts"),
		MaxDeliveries: rapid.Uint32Range(1, 5).Draw(t, "deliveries"),
		BackoffMS:     10, BackoffMaxMS: 25, Mode: rapid.SampledFrom([]Mode{Shared, Ordered}).Draw(t, "mode"),
		DeadRetentionMS: rapid.SampledFrom([]int64{0, 20}).Draw(t, "dead retention"),
	}.WithDefaults()
}

// advance moves the cursor over what is settled, and over what was cancelled before a position.
func (m *modelPartition) advance(g *modelGroup, before base.Position) {
	for _, e := range m.events {
		if pos := e.Position; pos.Compare(g.cursor) > 0 {
			if !g.settled[pos] && (e.Flags == 0 || pos.Compare(before) >= 0) {
				return
			}
			delete(g.settled, pos)
			g.cursor = pos
		}
	}
}

// settle settles one delivery. from is the cursor before the command. f is nil for an ack, and
// attempt is that of an ack.
func (m *modelPartition) settle(
	g *modelGroup, from base.Position, clockMS int64, pos base.Position, f *Failure, attempt uint32,
) Outcome {
	if pos.Compare(from) > 0 && pos.DueMS <= clockMS {
		m.advance(g, pos)
	}
	entry, listed := g.retries[pos]
	passed := pos.Compare(g.cursor) <= 0 || g.settled[pos]
	outdated := f == nil && g.policy.Mode == Ordered && attempt != entry.Deliveries+1
	switch i := m.find(pos); {
	case pos.DueMS > clockMS || pos.Compare(from) > 0 && i < 0:
		return NotFound
	case passed && !listed:
		return Already
	case passed && outdated:
		return Expired
	case passed && f == nil:
		delete(g.retries, pos)
		return Done
	case passed && (f.Attempt <= entry.Deliveries || f.Kind == FailureAside):
		return Already
	case !passed && len(g.settled) >= int(g.policy.Window) && m.first(g).Compare(pos) < 0:
		return Full
	case outdated:
		return Expired
	}
	outcome := Done
	if f != nil {
		if outcome = m.fail(g, clockMS, pos, f, entry, listed); outcome == Full {
			return Full
		}
	}
	if !passed {
		g.settled[pos] = true
	}
	m.advance(g, pos)
	return outcome
}

// first returns the first event that is not settled.
func (m *modelPartition) first(g *modelGroup) base.Position {
	for _, e := range m.events {
		if e.Position.Compare(g.cursor) > 0 && !g.settled[e.Position] && e.Flags == 0 {
			return e.Position
		}
	}
	return endOf(math.MaxInt64)
}

func (m *modelPartition) fail(
	g *modelGroup, clockMS int64, pos base.Position, f *Failure, entry Retry, listed bool,
) Outcome {
	e := m.eventOf(pos, entry)
	if e.Flags != 0 {
		return Already
	}
	entry.Position, entry.KeyHash = pos, KeyHash(e.OrderingKey)
	reason := DeadReason(0)
	switch f.Kind {
	case FailureAside:
		entry.Deliveries = f.Attempt - 1
	case FailureUntaken:
		entry.Deliveries, entry.NotBeforeMS = f.Attempt, clockMS
		entry.Untaken++
	case FailureSnooze:
		entry.Deliveries, entry.Error, entry.NotBeforeMS = f.Attempt, f.Error, clockMS+max(f.DelayMS, 0)
		entry.Untaken++
	default:
		entry.Deliveries, entry.Error, entry.NotBeforeMS = f.Attempt, f.Error, clockMS
		if f.Kind == FailureNack || f.Kind == FailureOverdue || f.Kind == FailureGiveUp {
			entry.Failures++
			entry.NotBeforeMS += g.policy.backoff(pos, entry.Failures)
			if f.DelayMS > 0 {
				entry.NotBeforeMS = clockMS + f.DelayMS
			}
		}
		switch {
		case f.Kind == FailureGiveUp && f.DelayMS == NoAttemptsLeft && g.blocksKeys:
			reason = DeadAttempts
		case f.Kind == FailureGiveUp:
			reason = DeadByRequest
		case entry.Failures >= g.policy.MaxAttempts:
			reason = DeadAttempts
		case entry.Deliveries-entry.Untaken >= g.policy.MaxDeliveries:
			reason = DeadDeliveries
		}
	}
	switch {
	case reason != 0:
		delete(g.retries, pos)
		g.dead = append(g.dead, DeadLetter{
			g.buried, entry.Deliveries - entry.Untaken, entry.Failures, reason, clockMS, entry.Error, e,
			g.blocksKeys && g.policy.Mode == Ordered && len(e.OrderingKey) > 0 && reason != DeadByRequest,
		})
		g.buried++
		return Dead
	case !listed && len(g.retries) >= int(g.policy.RetryLimit) && f.Kind != FailureSnooze:
		return Full
	}
	g.retries[pos] = entry
	return Retrying
}

func (m *machine) CreateGroup(t *rapid.T) {
	m.raise(t)
	c := CreateGroup{
		Group:      base.GroupID(rapid.Uint64Range(1, 2).Draw(t, "group")),
		Start:      m.drawStart(t),
		Policy:     m.policy,
		Partitions: m.ids[:rapid.IntRange(1, 2).Draw(t, "partitions")],
	}
	m.apply(t, func(v storage.View) error { return ApplyCreateGroup(testEnv(v, m.clock, nil), &c) })
	for _, id := range c.Partitions {
		mp := m.model[id]
		if mp.groups[c.Group] != nil {
			continue
		}
		mp.groups[c.Group] = &modelGroup{
			start: c.Start.Rule, policy: m.policy, cursor: mp.start(m.clock.Millis(), c.Start),
		}
		mp.groups[c.Group].forget()
		mp.advance(mp.groups[c.Group], endOf(m.clock.Millis()))
	}
}

func (g *modelGroup) forget() {
	g.settled, g.retries = map[base.Position]bool{}, map[base.Position]Retry{}
}

func (m *machine) drawStart(t *rapid.T) Start {
	s := Start{Rule: rapid.SampledFrom([]StartRule{StartEarliest, StartLatest, StartBehind}).Draw(t, "start")}
	if s.Rule == StartBehind {
		s.Behind = base.Position{
			DueMS: rapid.Int64Range(0, m.clock.Millis()).Draw(t, "behind"), Seq: rapid.Uint64Range(0, 9).Draw(t, "seq"),
		}
	}
	return s
}

func (m *modelPartition) start(clockMS int64, s Start) base.Position {
	if s.Rule == StartLatest && m.nextSeq > 0 {
		return base.Position{DueMS: clockMS, Seq: m.nextSeq - 1}
	}
	if s.Rule == StartLatest {
		return base.Position{}
	}
	return higher(s.Behind, m.floor)
}

// ChangeGroup resets a group or, seldom, deletes it.
func (m *machine) ChangeGroup(t *rapid.T) {
	c := ChangeGroup{
		Group:      base.GroupID(rapid.Uint64Range(1, 2).Draw(t, "group")),
		Partitions: m.ids[:rapid.IntRange(1, 2).Draw(t, "partitions")],
		Delete:     rapid.IntRange(0, 9).Draw(t, "delete") == 0, To: m.drawStart(t),
	}
	if !c.Delete {
		c.KeepWaiting = rapid.Bool().Draw(t, "keep waiting") // Older logs also have resets without it.
		m.checkReset(t, c.Group, &c.To)
	}
	m.apply(t, func(v storage.View) error { return ApplyChangeGroup(testEnv(v, m.clock, nil), &c) })
	for _, id := range c.Partitions {
		mp := m.model[id]
		g := mp.groups[c.Group]
		switch {
		case c.Delete:
			mp.groups[c.Group] = &modelGroup{}
		case g != nil && g.start != 0:
			cursor := mp.start(m.clock.Millis(), c.To)
			waiting := mp.waitingUpTo(g, cursor)
			g.cursor = cursor
			g.resets++
			g.forget()
			if c.KeepWaiting {
				g.retries = waiting
			}
			g.unblock(func(pos base.Position) bool { return pos.Compare(g.cursor) > 0 })
			mp.advance(g, endOf(m.clock.Millis()))
		}
	}
}

// waitingUpTo returns a group's retry entries up to a position, and new ones for its blocked jobs.
func (m *modelPartition) waitingUpTo(g *modelGroup, upTo base.Position) map[base.Position]Retry {
	waiting := map[base.Position]Retry{}
	for _, e := range m.events {
		unsettled := e.Position.Compare(g.cursor) > 0 && !g.settled[e.Position]
		if unsettled && e.Position.Compare(upTo) <= 0 && g.blocks(&e) {
			waiting[e.Position] = Retry{Position: e.Position, KeyHash: KeyHash(e.OrderingKey)}
		}
	}
	for pos, entry := range g.retries {
		if pos.Compare(upTo) <= 0 {
			waiting[pos] = entry
		}
	}
	return waiting
}

// checkReset compares what a reset would do with each event.
func (m *machine) checkReset(t *rapid.T, group base.GroupID, to *Start) {
	id := m.ids[0]
	mp, clockMS := m.model[id], m.clock.Millis()
	g := mp.groups[group]
	got, ok, err := ReadReset(m.e, id, group, clockMS, to)
	if err != nil || ok != (g != nil && g.start != 0) {
		t.Fatalf("the reset of group %d is %+v, %v, %v", group, got, ok, err)
	}
	if !ok {
		return
	}
	want := ResetEffect{Partition: id.Partition, Cursor: mp.start(clockMS, *to)}
	for pos := range g.retries {
		if pos.Compare(want.Cursor) <= 0 {
			want.Dropped++
		} else {
			want.Woken++
		}
		if mp.find(pos) < 0 && pos.Compare(want.Cursor) <= 0 {
			want.Skipped++ // the list has its only copy
		}
	}
	for _, e := range mp.events {
		_, listed := g.retries[e.Position]
		settled := !listed && (e.Position.Compare(g.cursor) <= 0 || g.settled[e.Position])
		switch behind := e.Position.Compare(want.Cursor) > 0; {
		case e.Position.DueMS > clockMS:
		case settled && behind:
			want.Again++
		case !settled && !behind:
			want.Skipped++
			if !listed && g.blocks(&e) {
				want.Dropped++
			}
		}
	}
	gone := int64(0)
	if to.Rule != StartLatest && to.Behind.Compare(mp.floor) < 0 {
		gone = mp.floor.DueMS
	}
	if got != want || got.GoneMS(to) != gone {
		t.Fatalf("a reset of group %d to %+v is %+v, want %+v", group, to, got, want)
	}
}

// blocks reports whether an event waits for a dead letter, or for the retry of an earlier event with
// its key.
func (g *modelGroup) blocks(e *Event) bool {
	if g.policy.Mode != Ordered || len(e.OrderingKey) == 0 || e.Flags.Withdrawn() {
		return false
	}
	if g.blockedKeys()[KeyHash(e.OrderingKey)] {
		return true
	}
	for pos, entry := range g.retries {
		if entry.KeyHash == KeyHash(e.OrderingKey) && pos.Compare(e.Position) < 0 {
			return true
		}
	}
	return false
}

// AlterGroup brings a group a policy, perhaps of another mode, or one that is out of date.
func (m *machine) AlterGroup(t *rapid.T) {
	c := CreateGroup{
		Group: base.GroupID(rapid.Uint64Range(1, 2).Draw(t, "group")), Start: Start{Rule: StartEarliest},
		Policy:     m.policy,
		Partitions: m.ids[:1],
	}
	c.Policy.Version, c.Policy.Mode = rapid.Uint64Range(1, 9).
		Draw(t, "version"), rapid.SampledFrom([]Mode{Shared, Ordered}).Draw(t, "mode")
	g := m.model[m.ids[0]].groups[c.Group]
	if g == nil {
		t.Skip()
	}
	m.apply(t, func(v storage.View) error { return ApplyCreateGroup(testEnv(v, m.clock, nil), &c) })
	if g.start == 0 || c.Policy.Version <= g.policy.Version {
		return
	}
	if g.policy.Mode != c.Policy.Mode {
		g.resets++
		g.unblock(func(base.Position) bool { return true })
	}
	g.policy = c.Policy
}

// OpenGroup opens groups as a new orderer does.
func (m *machine) OpenGroup(t *rapid.T) {
	o := OpenGroup{Partitions: []GroupPartition{{m.ids[0], 1}, {m.ids[1], 1}, {m.ids[0], 2}}}
	m.apply(t, func(v storage.View) error { return ApplyOpenGroup(v, &o) })
	for _, l := range o.Partitions {
		if g := m.model[l.Partition].groups[l.Group]; g != nil && g.start != 0 && g.policy.Mode == Ordered {
			g.resets++
		}
	}
}

// near draws a position: mostly of an event at the cursor or a little above, sometimes any.
func (m *machine) near(t *rapid.T, mp *modelPartition, after base.Position) base.Position {
	first := slices.IndexFunc(mp.events, func(e Event) bool { return e.Position.Compare(after) > 0 })
	if first >= 0 && rapid.IntRange(0, 9).Draw(t, "real") > 0 {
		i := first + rapid.IntRange(-3, 6).Draw(t, "above")
		return mp.events[min(max(i, 0), len(mp.events)-1)].Position
	}
	return base.Position{
		DueMS: rapid.Int64Range(-1, m.clock.Millis()+3).Draw(t, "due"), Seq: rapid.Uint64Range(0, 9).Draw(t, "seq"),
	}
}

func drawFailure(t *rapid.T, pos base.Position) Failure {
	return Failure{
		Position: pos, Kind: FailureKind(rapid.IntRange(int(FailureNack), int(FailureSnooze)).Draw(t, "kind")),
		Attempt: rapid.Uint32Range(1, 5).Draw(t, "attempt"), Error: "e",
		DelayMS: rapid.Int64Range(NoAttemptsLeft, 2).Draw(t, "delay"),
	}
}

func (m *machine) Settle(t *rapid.T) {
	if rapid.Bool().Draw(t, "later") {
		m.raise(t)
	}
	var s Settle
	var want []Outcome
	blocksKeys := rapid.IntRange(0, 4).Draw(t, "level") > 0
	for range rapid.IntRange(1, 2).Draw(t, "batches") {
		b := SettleBatch{
			Partition: rapid.SampledFrom(m.ids).Draw(t, "partition"),
			Group:     base.GroupID(rapid.Uint64Range(1, 3).Draw(t, "group")),
		}
		mp := m.model[b.Partition]
		g := mp.groups[b.Group]
		if g != nil && rapid.IntRange(0, 9).Draw(t, "of now") > 0 {
			b.Generation = g.resets
		}
		var after base.Position
		if g != nil {
			after = g.cursor
			g.blocksKeys = blocksKeys
		}
		for range rapid.IntRange(0, 6).Draw(t, "acks") {
			b.Acks = append(b.Acks, m.near(t, mp, after))
		}
		if n := len(b.Acks); n > 0 {
			b.Attempts = rapid.SampledFrom([][]uint32{
				nil, {1}, rapid.SliceOfN(rapid.Uint32Range(0, 3), n, n).Draw(t, "attempts"),
			}).Draw(t, "told")
		}
		for range rapid.IntRange(0, 3).Draw(t, "failures") {
			b.Failures = append(b.Failures, drawFailure(t, m.near(t, mp, after)))
		}
		want = append(want, mp.settleAll(g, m.clock.Millis(), &b)...)
		b.Generation = InRound(b.Generation, AnyRound) // The model does not fence earlier redrives.
		s.Batches = append(s.Batches, b)
	}
	m.apply(t, func(v storage.View) error {
		env := testEnv(v, m.clock, nil)
		env.rules.deadLettersBlock = blocksKeys
		got, err := ApplySettle(env, &s)
		if err == nil && !slices.Equal(got, want) {
			t.Fatalf("%+v at clock %d is answered %v, want %v", s.Batches, m.clock.Millis(), got, want)
		}
		return err
	})
}

// settleAll settles the deliveries of a batch in the order of their positions.
func (m *modelPartition) settleAll(g *modelGroup, clockMS int64, b *SettleBatch) []Outcome {
	out, order := make([]Outcome, b.Len()), make([]int, b.Len())
	at := func(i int) (base.Position, *Failure) {
		if i < len(b.Acks) {
			return b.Acks[i], nil
		}
		f := &b.Failures[i-len(b.Acks)]
		return f.Position, f
	}
	for i := range order {
		order[i] = i
	}
	slices.SortStableFunc(order, func(i, j int) int {
		a, _ := at(i)
		b, _ := at(j)
		return a.Compare(b)
	})
	var from base.Position
	if g != nil {
		from = g.cursor
	}
	walks := false
	for _, i := range order {
		switch pos, f := at(i); {
		case g == nil || g.start == 0:
			out[i] = NotFound
		case b.Generation != g.resets:
			out[i] = Expired
		default:
			attempt := uint32(0)
			if f == nil && len(b.Attempts) > 0 {
				attempt = b.Attempts[min(i, len(b.Attempts)-1)]
			}
			out[i] = m.settle(g, from, clockMS, pos, f, attempt)
			walks = walks || pos.Compare(from) > 0 && pos.DueMS <= clockMS
		}
	}
	if walks {
		m.advance(g, endOf(clockMS))
	}
	return out
}

// DeadLetterOp redrives and purges dead letters, and replays events.
func (m *machine) DeadLetterOp(t *rapid.T) {
	l := DeadLetterOp{
		Partition: rapid.SampledFrom(m.ids).Draw(t, "partition"),
		Group:     base.GroupID(rapid.Uint64Range(1, 3).Draw(t, "group")),
		Numbers:   rapid.SliceOfN(rapid.Uint64Range(0, 4), 0, 3).Draw(t, "numbers"),
		Redrive:   rapid.Bool().Draw(t, "redrive"),
	}
	mp := m.model[l.Partition]
	g := mp.groups[l.Group]
	var want []Outcome
	for _, n := range l.Numbers {
		want = append(want, mp.letter(g, n, l.Redrive))
	}
	for range rapid.IntRange(0, 3).Draw(t, "replayed") {
		l.Replay = append(l.Replay, m.near(t, mp, base.Position{}))
	}
	for _, pos := range l.Replay {
		want = append(want, mp.replay(g, pos))
	}
	m.apply(t, func(v storage.View) error {
		env := testEnv(v, 0, nil)
		env.rules.redriveRounds = true
		got, _, err := ApplyDeadLetterOp(env, &l)
		if err == nil && !slices.Equal(got, want) {
			t.Fatalf("%+v is answered %v, want %v", l, got, want)
		}
		return err
	})
}

func (m *modelPartition) letter(g *modelGroup, n uint64, redrive bool) Outcome {
	if g == nil || g.start == 0 {
		return NotFound
	}
	i := slices.IndexFunc(g.dead, func(d DeadLetter) bool { return d.Number == n })
	switch {
	case i < 0:
		return NotFound
	}
	outcome := Done
	if redrive {
		outcome = m.redrive(g, &g.dead[i].Event)
	}
	if outcome != Full {
		g.dead = slices.Delete(g.dead, i, i+1)
	}
	return outcome
}

func (m *modelPartition) replay(g *modelGroup, pos base.Position) Outcome {
	i := m.find(pos)
	if g == nil || g.start == 0 || i < 0 {
		return NotFound
	}
	return m.redrive(g, &m.events[i])
}

// redrive has a group get an event again.
func (m *modelPartition) redrive(g *modelGroup, e *Event) Outcome {
	known, listed := g.retries[e.Position]
	at := m.find(e.Position)
	switch {
	case e.Flags != 0, at >= 0 && m.events[at].Flags != 0:
		return Done // nobody gets it again
	case listed:
		known.NotBeforeMS = 0 // the clock of the DeadLetterOp
		g.retries[e.Position] = known
		return Retrying
	case e.Position.Compare(g.cursor) > 0 && !g.settled[e.Position]:
		return Retrying // the group gets it anyway, after a reset for example
	case len(g.retries) >= int(g.policy.RetryLimit) && !g.blockedKeys()[KeyHash(e.OrderingKey)]:
		return Full
	}
	g.unblock(func(pos base.Position) bool { return pos == e.Position })
	entry := Retry{Position: e.Position, KeyHash: KeyHash(e.OrderingKey), Replayed: true, Round: newRound(0)}
	if at < 0 {
		entry.Event = string(appendEvent(nil, e))
	}
	g.retries[e.Position] = entry
	return Retrying
}

func (m *machine) checkGroups(t *rapid.T, id base.PartitionID, mp *modelPartition) {
	var listed []Group
	if err := listGroups(m.e, id, func(g Group) bool { listed = append(listed, g); return true }); err != nil {
		t.Fatal(err)
	}
	for gid := base.GroupID(1); gid <= 2; gid++ {
		got, ok, err := ReadGroup(m.e, id, gid)
		g := mp.groups[gid]
		if err != nil || ok != (g != nil && g.start != 0) {
			t.Fatalf("group %d: %v, %v", gid, ok, err)
		}
		if !ok {
			continue
		}
		want := Group{
			Group: gid, Start: g.start, Generation: g.resets, Cursor: g.cursor, Acked: uint32(len(g.settled)),
			Retrying: uint32(len(g.retries)),
			Dead:     uint64(len(g.dead)), NextDead: g.buried, Policy: g.policy, DeadBytes: g.deadBytes(),
			Dropped: g.dropped, BlockedKeys: uint64(len(g.blockedKeys())),
		}
		if got != want || len(listed) == 0 || listed[0] != want {
			t.Fatalf("group is %+v, listed %+v, want %+v", got, listed, want)
		}
		listed = listed[1:]
		m.checkMarks(t, id, gid, g)
		m.checkFailed(t, id, gid, g)
		m.checkBlocks(t, id, &got, g)
	}
	if len(listed) > 0 {
		t.Fatalf("unknown groups %+v", listed)
	}
}

func (m *machine) checkMarks(t *rapid.T, id base.PartitionID, gid base.GroupID, g *modelGroup) {
	if len(g.settled) > int(g.policy.Window) {
		t.Fatalf("%d acked positions exceed the window of %d", len(g.settled), g.policy.Window)
	}
	var marks []base.Position
	keep := func(p base.Position) bool { marks = append(marks, p); return true }
	err := AckedAbove(m.e, id, gid, base.Position{}, endOf(m.clock.Millis()), keep)
	wantMarks := slices.SortedFunc(maps.Keys(g.settled), base.Position.Compare)
	if err != nil || !slices.Equal(marks, wantMarks) {
		t.Fatalf("marks %v, %v; want %v", marks, err, wantMarks)
	}
	// Both ends of the bounds: the first mark is excluded, the last one included.
	if n := len(marks); n > 1 {
		marks = nil
		err = AckedAbove(m.e, id, gid, wantMarks[0], wantMarks[n-1], keep)
		if err != nil || !slices.Equal(marks, wantMarks[1:]) {
			t.Fatalf("marks above the first are %v, %v; want %v", marks, err, wantMarks[1:])
		}
	}
}

// checkFailed compares the retry list and the dead letters.
func (m *machine) checkFailed(t *rapid.T, id base.PartitionID, gid base.GroupID, g *modelGroup) {
	n := 0
	err := ScanRetries(m.e, id, gid, func(e Retry) bool {
		n++
		if want := g.retries[e.Position]; e != want {
			t.Fatalf("entry to retry is %+v, want %+v", e, want)
		}
		return true
	})
	if err != nil || n != len(g.retries) {
		t.Fatalf("%d entries to retry, %v; want %d", n, err, len(g.retries))
	}
	n = 0
	err = ScanDead(m.e, id, gid, 0, func(d DeadLetter) bool {
		if n >= len(g.dead) {
			t.Fatalf("dead letter %+v is one too many", d)
		}
		want := g.dead[n]
		n++
		wantSameEvent(t, d.Event, want.Event)
		if d.Event, want.Event = (Event{}), (Event{}); d.Number != want.Number || d.Reason != want.Reason ||
			d.Deliveries != want.Deliveries ||
			d.Failures != want.Failures || d.DiedMS != want.DiedMS || d.Error != want.Error {
			t.Fatalf("dead letter is %+v, want %+v", d, want)
		}
		return true
	})
	if err != nil || n != len(g.dead) {
		t.Fatalf("%d dead letters, %v; want %d", n, err, len(g.dead))
	}
}

// living returns the number of groups that were not deleted.
func (m *modelPartition) living() (n int) {
	for _, g := range m.groups {
		if g.start != 0 {
			n++
		}
	}
	return n
}

func (g *modelGroup) standing(pos base.Position) DeliveryState {
	_, listed := g.retries[pos]
	switch {
	case pos.Compare(g.cursor) > 0 && !g.settled[pos]:
		return Unsettled
	case listed:
		return Retried
	case slices.ContainsFunc(g.dead, func(d DeadLetter) bool { return d.Event.Position == pos }):
		return DeadLettered
	}
	return Acked
}
