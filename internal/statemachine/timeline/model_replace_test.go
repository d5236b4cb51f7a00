package timeline

import (
	"slices"
	"testing"

	"pgregory.net/rapid"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/test/property"
)

// replacedGroup is what one group knows of the jobs with one ID. Zero positions stand for none.
type replacedGroup struct {
	id      base.GroupID
	running base.Position
	started base.Position // an unfinished job with a stored step
	owed    bool          // the group has not finished the newest job
	dead    bool          // the newest job is a dead letter
	attempt uint32        // the last attempt number, which continues over all jobs
}

// replaceModel replaces one job again and again. It stands in for the leader, and so it alone knows
// which jobs are running.
type replaceModel struct {
	*waitingWorld
	groups []*replacedGroup
	newest base.Position
}

func newReplaceModel(outer *testing.T, t *rapid.T) *replaceModel {
	policy := Policy{MaxAttempts: 1000, MaxDeliveries: 1000}
	m := &replaceModel{waitingWorld: newWaitingWorld(t, newView(outer), policy)}
	m.policy.DedupWindowMS = rapid.SampledFrom([]int64{base.WhilePending, 1000, 0}).Draw(t, "window")
	for g := range base.GroupID(rapid.IntRange(1, 3).Draw(t, "groups")) {
		m.groups = append(m.groups, &replacedGroup{id: g + 1})
		m.check(ApplyCreateGroup(m.env(), &CreateGroup{
			Group: g + 1, Start: Start{Rule: StartEarliest}, Policy: policy,
			Partitions: []base.PartitionID{testPartition},
		}))
	}
	return m
}

func (m *replaceModel) env() Env { return NewEnv(m.v, at(m.nowMS), &m.policy, ReplaceLevel, true) }

func (m *replaceModel) stored(g *replacedGroup) *Group {
	stored, _, err := ReadGroup(m.v, testPartition, g.id)
	m.check(err)
	return &stored
}

// mayRun reports whether the newest job is unfinished or dead in some group.
func (m *replaceModel) mayRun() bool {
	return slices.ContainsFunc(m.groups, func(g *replacedGroup) bool { return g.owed || g.dead })
}

func (m *replaceModel) enqueue(t *rapid.T) {
	e := NewEvent{MessageID: "a", Replace: true, DelayMS: rapid.Int64Range(0, 1).Draw(t, "delay")}
	want := OutcomePublished
	if m.mayRun() {
		want = OutcomeReplaced
	}
	var got Published
	if rapid.Bool().Draw(t, "in a transaction") {
		got.Outcome, got.Position = m.commit(Item{Publish: &e})
	} else {
		events := slices.Repeat([]NewEvent{e}, rapid.IntRange(1, 3).Draw(t, "events"))
		results, err := ApplyPublish(m.env(), at(m.nowMS), &Publish{Batches: []Batch{{testPartition, events, nil}}})
		m.check(err)
		got = results[len(results)-1]
		if len(results) > 1 {
			want = OutcomeReplaced
		}
	}
	if got.Outcome != want {
		t.Fatalf("the result is %+v, want the outcome %d", got, want)
	}
	m.newest = got.Position
	for _, g := range m.groups {
		g.owed = true
		g.dead = false
	}
}

// commit runs a transaction, and returns its item's outcome and the position of the new event.
func (m *replaceModel) commit(it Item) (PublishOutcome, base.Position) {
	it.Partition = testPartition
	p, err := Prepare(m.env(), []Item{it})
	m.check(err)
	m.check(p.Rejected(base.RequestID{}))
	outcome := p.FixOutcomes()[0]
	by := base.Holder{Attempt: base.Attempt{Random: 1}, At: at(m.nowMS)}
	_, err = p.Mark(by)
	m.check(err)
	ending := Ending{Env: m.env(), Attempt: by.Attempt, Committed: by.At}
	ended, _, err := ending.In(base.PointSpan(keys.Partition(testPartition)))
	m.check(err)
	if len(ended[0].Placed) == 0 {
		return outcome, base.Position{}
	}
	return outcome, ended[0].Placed[0]
}

func (m *replaceModel) cancel(t *rapid.T) {
	if !m.mayRun() {
		t.Skip()
	}
	ref := Ref{MessageID: "a"}
	if rapid.Bool().Draw(t, "in a transaction") {
		m.commit(Item{Cancel: &ref, IfPending: true, IfUnfinished: true})
	} else {
		_, err := ApplyCancel(m.env(), &Cancel{Partition: testPartition, Events: []Ref{ref}})
		m.check(err)
	}
	for _, g := range m.groups {
		*g = replacedGroup{id: g.id, attempt: g.attempt}
	}
}

// cancelPending cancels only the newest job, and leaves its predecessors to run.
func (m *replaceModel) cancelPending(t *rapid.T) {
	if !m.mayRun() || m.newest.DueMS <= m.nowMS {
		t.Skip()
	}
	byID := Ref{MessageID: "a"}
	byPosition := Ref{Position: m.newest}
	switch rapid.SampledFrom([]string{"if pending", "must be pending", "selected"}).Draw(t, "form") {
	case "if pending":
		m.commit(Item{Cancel: &byID, IfPending: true})
	case "must be pending":
		m.commit(Item{Cancel: &byID})
	default:
		_, err := ApplyCancel(m.env(), &Cancel{Partition: testPartition, Events: []Ref{byPosition}})
		m.check(err)
	}
	// The next replacement must still wait for those jobs.
	e := NewEvent{MessageID: "a", Replace: true, DelayMS: rapid.Int64Range(0, 1).Draw(t, "delay")}
	_, m.newest = m.commit(Item{Publish: &e})
}

// wait lets IDs expire, and retention turn events into copies.
func (m *replaceModel) wait(t *rapid.T) {
	m.nowMS += rapid.SampledFrom([]int64{1, 1, 2000, 40 * oneDayMS}).Draw(t, "ms")
	_, err := ApplySweep(m.env(), &Sweep{Partitions: []base.PartitionID{testPartition}})
	m.check(err)
}

func (m *replaceModel) unfinished(g *replacedGroup) []Unfinished {
	query := &UnfinishedQuery{Group: g.id, NowMS: m.nowMS, Untried: Due}
	page, err := ReadUnfinished(m.v, testPartition, m.nowMS, query)
	m.check(err)
	m.check(compareTally(m.v, testPartition, g.id, m.nowMS, m.nowMS))
	return page.Events
}

// answer acks a delivery if the kind is 0, and otherwise fails it for 100 days.
func (m *replaceModel) answer(g *replacedGroup, pos base.Position, kind FailureKind) Outcome {
	b := SettleBatch{Partition: testPartition, Group: g.id, Generation: InRound(m.stored(g).Generation, AnyRound)}
	if kind == 0 {
		b.Acks = []base.Position{pos}
	} else {
		b.Failures = []Failure{{Position: pos, Kind: kind, Attempt: g.attempt, DelayMS: 100 * oneDayMS}}
	}
	outcomes, err := ApplySettle(m.env(), &Settle{Batches: []SettleBatch{b}})
	m.check(err)
	return outcomes[0]
}

// dispatch discards obsolete jobs and starts the others, as a leader does, but ignores backoffs.
func (m *replaceModel) dispatch(t *rapid.T, g *replacedGroup) {
	var got []base.Position
	for _, u := range m.unfinished(g) {
		pos := u.Event.Position
		if pos == g.running {
			continue
		}
		obsolete, err := Obsolete(m.v, testPartition, m.stored(g), &u.Event)
		m.check(err)
		if obsolete {
			g.attempt++
			if o := m.answer(g, pos, FailureUntaken); o != Superseded || u.NotBeforeMS > m.nowMS {
				t.Fatalf("discarding %+v has the outcome %d", u, o)
			}
			continue
		}
		predecessor, err := FirstUnfinished(m.v, testPartition, m.stored(g), u.Event.Predecessors)
		m.check(err)
		if predecessor == (base.Position{}) {
			got = append(got, pos)
		}
	}
	var want []base.Position
	switch {
	case g.running != base.Position{}:
	case g.started != base.Position{}:
		want = append(want, g.started)
	case g.owed && m.newest.DueMS <= m.nowMS:
		want = append(want, m.newest)
	}
	if !slices.Equal(got, want) {
		t.Fatalf("group %+v would start %v, want %v", g, got, want)
	}
	if len(got) > 0 {
		g.running = got[0]
		g.attempt++
	}
}

func (m *replaceModel) step(t *rapid.T, g *replacedGroup) {
	write := RecordWrite{
		Partition: testPartition, Action: ActionStep, Event: Ref{Position: g.running}, Name: "charge",
		Group: g.id, Generation: InRound(m.stored(g).Generation, AnyRound), Attempt: 1,
	}
	outcomes, _, err := ApplyWriteRecords(m.env(), &WriteRecords{Writes: []RecordWrite{write}})
	m.check(err)
	if outcomes[0] != Done && outcomes[0] != Duplicate {
		t.Fatalf("the step of %v has the outcome %d", g.running, outcomes[0])
	}
	g.started = g.running
}

func (m *replaceModel) end(t *rapid.T, g *replacedGroup) {
	kind := rapid.SampledFrom([]FailureKind{0, FailureNack, FailureSnooze, FailureLost, FailureGiveUp}).Draw(t, "kind")
	isNewest := g.running == m.newest
	want := Retrying
	switch {
	case kind == 0:
		want = Done
	case !isNewest && g.started != g.running:
		want = Superseded
	case kind == FailureGiveUp:
		want = Dead
	}
	if got := m.answer(g, g.running, kind); got != want {
		t.Fatalf("the answer %d to %v has the outcome %d, want %d", kind, g.running, got, want)
	}
	g.running = base.Position{}
	if want == Retrying {
		return
	}
	g.started = base.Position{}
	if isNewest {
		g.owed = false
		g.dead = want == Dead
	}
}

// redrive retries all dead letters, of which only the newest job's may run.
func (m *replaceModel) redrive(t *rapid.T, g *replacedGroup) {
	op := &DeadLetterOp{Partition: testPartition, Group: g.id, Redrive: true}
	m.check(ScanDead(m.v, testPartition, g.id, 0, func(d DeadLetter) bool {
		op.Numbers = append(op.Numbers, d.Number)
		return true
	}))
	if len(op.Numbers) == 0 {
		t.Skip()
	}
	_, retrying, err := ApplyDeadLetterOp(m.env(), op)
	m.check(err)
	var want []base.Position
	if g.dead {
		want = append(want, m.newest)
	}
	if !slices.Equal(retrying, want) {
		t.Fatalf("the redrive has revived %v, want %v", retrying, want)
	}
	if !g.dead {
		return
	}
	g.owed = true
	g.dead = false
	record, err := newPartition(testPartition).readRecord(m.v, g.id, m.newest)
	m.check(err)
	if record.written() {
		g.started = m.newest // A redrive continues the job's steps.
	}
}

func (m *replaceModel) checkJobs(t *rapid.T) {
	for _, g := range m.groups {
		if jobs := m.unfinished(g); len(jobs) > len(m.groups)+1 {
			t.Fatalf("group %d has %d unfinished jobs with one ID", g.id, len(jobs))
		}
	}
	if m.mayRun() {
		found, ok, err := Find(m.v, testPartition, m.nowMS, &Ref{MessageID: "a"})
		if !ok || found.Position != m.newest {
			t.Fatalf("the ID leads to %+v, %v instead of %v", found, err, m.newest)
		}
	}
	m.records(keys.FamilyTimeline)
	m.records(keys.FamilyRetry)
}

func TestReplacementsMatchModel(outer *testing.T) {
	property.Check(outer, func(t *rapid.T) {
		m := newReplaceModel(outer, t)
		inGroup := func(act func(*rapid.T, *replacedGroup)) func(*rapid.T) {
			return func(t *rapid.T) { act(t, rapid.SampledFrom(m.groups).Draw(t, "group")) }
		}
		whileRunning := func(act func(*rapid.T, *replacedGroup)) func(*rapid.T) {
			return inGroup(func(t *rapid.T, g *replacedGroup) {
				if g.running == (base.Position{}) {
					m.dispatch(t, g)
				}
				if g.running != (base.Position{}) {
					act(t, g)
				}
			})
		}
		t.Repeat(map[string]func(*rapid.T){
			"enqueue":  m.enqueue,
			"enqueue2": m.enqueue, // twice as likely
			"cancel":   m.cancel,
			"withdraw": m.cancelPending,
			"wait":     m.wait,
			"dispatch": inGroup(m.dispatch),
			"redrive":  inGroup(m.redrive),
			"step":     whileRunning(m.step),
			"end":      whileRunning(m.end),
			"":         m.checkJobs,
		})
	})
}
