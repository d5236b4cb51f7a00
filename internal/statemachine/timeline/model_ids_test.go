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
	"github.com/almanacdb/almanac/internal/test/property"
)

// namedJob is the newest job with an ID and a key.
type namedJob struct {
	task, seed string
	at         base.Position
	freeMS     int64 // the end of its deduplication window
	result     []byte
	// origin is what a step sends in place of the seed if it enqueues with replace or unique.
	origin string
	undone bool // the step that has enqueued it has also cancelled it

	started, cancelling, dead, finished, cancelled bool
}

func (j *namedJob) ended() bool { return j.finished || j.cancelled }

func (j *namedJob) workflow() bool { return IsWorkflow(jobHeaders(j.task, "")) }

// cleansUp reports whether a cancel only asks the job to end.
func (j *namedJob) cleansUp() bool {
	return j.workflow() && j.started && !j.ended()
}

// idsModel has jobs that all use the ID "a", in one partition.
type idsModel struct {
	*waitingWorld
	jobs map[string]*namedJob // by key
	// superseded has the jobs whose name passed on within their window. No lookup may find them.
	superseded []base.Position
}

var (
	modelKeys  = []string{"", "ann", "bob"}
	modelTasks = []string{"invoice", "invoice", "receipt", "almanac.workflow/order", "almanac.workflow/order"}
)

func jobHeaders(task, seed string) []Header {
	headers := []Header{{Name: headerTask, Value: []byte(task)}}
	if seed != "" {
		headers = append(headers, Header{Name: HeaderSeed, Value: []byte(seed)})
	}
	return headers
}

func refOf(key string) Ref { return Ref{MessageID: "a", KeyDigest: KeyDigest([]byte(key))} }

// outcome states the rules. It returns 0 where two jobs with one name could then run, which this
// model cannot follow.
func (m *idsModel) outcome(holder, next *namedJob, e *NewEvent) PublishOutcome {
	if holder == nil {
		return OutcomePublished
	}
	inWindow := holder.freeMS > m.nowMS
	source := cmp.Or(next.origin, next.seed)
	retry := source != "" && source == cmp.Or(holder.origin, holder.seed) && next.task == holder.task
	retry = retry && !(holder.undone && inWindow)
	waitsForEnd := e.UniqueWhileUnfinished || next.workflow()
	switch {
	case holder.cancelled && inWindow && retry:
		return OutcomeDuplicate
	case holder.cancelled, holder.finished && !inWindow:
		return OutcomePublished
	case !inWindow && !waitsForEnd:
		return 0
	case next.task != holder.task:
		return OutcomeRejected
	case e.UniqueWhileUnfinished && holder.finished:
		return OutcomePublished
	case e.Replace && holder.at.DueMS > m.nowMS:
		return OutcomeReplaced
	case e.Replace && holder.finished:
		return OutcomePublished
	case e.Replace && holder.workflow():
		return OutcomeRejected
	case e.Replace:
		return 0
	case holder.dead && !holder.workflow() && e.UniqueWhileUnfinished:
		return OutcomePublished
	case retry:
		return OutcomeDuplicate
	case holder.cancelling:
		return OutcomeRejected
	case !holder.dead, inWindow && !e.UniqueWhileUnfinished:
		return OutcomeDuplicate
	case holder.workflow():
		return OutcomeRejected
	}
	return OutcomePublished
}

func (m *idsModel) drawJob(t *rapid.T, key string) (*namedJob, NewEvent) {
	next := &namedJob{
		task: rapid.SampledFrom(modelTasks).Draw(t, "task"),
		seed: rapid.SampledFrom([]string{"", "step", "row"}).Draw(t, "seed"),
	}
	if holder := m.jobs[key]; holder != nil && rapid.Bool().Draw(t, "same task") {
		next.task = holder.task
	}
	option := rapid.SampledFrom([]string{"plain", "plain", "unique", "unique", "replace"}).Draw(t, "option")
	headers := jobHeaders(next.task, next.seed)
	if option != "plain" && rapid.Bool().Draw(t, "from a step") {
		next.origin = "step"
		headers = append(headers, Header{Name: HeaderOrigin, Value: []byte(next.origin)})
	}
	return next, NewEvent{
		MessageID: "a", OrderingKey: []byte(key), Headers: headers,
		DelayMS:               rapid.SampledFrom([]int64{0, 0, 0, 5, 8 * oneDayMS}).Draw(t, "delay"),
		UniqueWhileUnfinished: option == "unique", Replace: option == "replace",
	}
}

// commitItems commits a transaction whose last item is a publish, and returns the result of that.
func (w *waitingWorld) commitItems(items ...Item) Published {
	for i := range items {
		items[i].Partition = testPartition
		items[i].Index = uint32(i)
	}
	w.check(validateItems(items, w.env().rules))
	txn, err := Prepare(w.env(), items)
	w.check(err)
	w.check(txn.Locked(base.RequestID{}))
	if err := txn.Rejected(base.RequestID{}); err != nil {
		if fault.KindOf(err) != fault.ItemRefused {
			w.t.Fatal(err)
		}
		return refused(fault.As(err).Item.Reason)
	}
	got := Published{Outcome: txn.FixOutcomes()[len(items)-1]}
	by := base.Holder{Attempt: base.Attempt{Random: 1}, At: at(w.nowMS)}
	_, err = txn.Mark(by)
	w.check(err)
	end := Ending{Env: w.env(), Attempt: by.Attempt, Committed: by.At}
	ended, _, err := end.In(base.PointSpan(keys.Partition(testPartition)))
	w.check(err)
	for _, pos := range ended[0].Placed {
		got.Position = pos
	}
	return got
}

func (m *idsModel) enqueue(t *rapid.T) {
	key := rapid.SampledFrom(modelKeys).Draw(t, "key")
	next, e := m.drawJob(t, key)
	want := m.outcome(m.jobs[key], next, &e)
	if want == 0 {
		t.Skip()
	}
	if rapid.Bool().Draw(t, "transaction") {
		m.record(key, next, m.commitItems(Item{Publish: &e}), want)
	} else {
		m.record(key, next, m.publish(e)[0], want)
	}
}

func (m *idsModel) record(key string, next *namedJob, got Published, want PublishOutcome) {
	holder := m.jobs[key]
	if got.Outcome != want || (want == OutcomeRejected && got.Rejection.Kind != fault.Invalid) {
		m.t.Fatalf("enqueuing %+v beside %+v at %d has the result %+v, want %d", next, holder, m.nowMS, got, want)
	}
	if want != OutcomePublished && want != OutcomeReplaced {
		return
	}
	if holder != nil && holder.freeMS > m.nowMS {
		m.superseded = append(m.superseded, holder.at)
	}
	if holder != nil && holder.dead {
		m.wantListedAsCancelled(holder)
	}
	next.at = got.Position
	next.freeMS = max(next.at.DueMS, m.nowMS+m.policy.Window())
	m.jobs[key] = next
	if view := m.job(refOf(key)); view.HasResult || len(view.Steps) > 0 || view.Cancelling {
		m.t.Fatalf("the new job has the record %+v", view)
	}
}

func (m *idsModel) wantListedAsCancelled(j *namedJob) {
	listed := false
	m.check(ScanDead(m.v, testPartition, 1, 0, func(d DeadLetter) bool {
		listed = listed || (d.Event.Position == j.at && d.Event.Flags.Withdrawn())
		return true
	}))
	if !listed {
		m.t.Fatalf("%+v has no cancelled dead letter", j)
	}
}

func (j *namedJob) noteCancel() {
	j.cancelling = j.cleansUp()
	j.cancelled = !j.cancelling && !j.finished
}

func (m *idsModel) drawHolder(t *rapid.T) (string, *namedJob) {
	key := rapid.SampledFrom(modelKeys).Draw(t, "key")
	if m.jobs[key] == nil {
		t.Skip()
	}
	return key, m.jobs[key]
}

func (m *idsModel) drawCancel(t *rapid.T, key string) Item {
	ref := refOf(key)
	if j := m.jobs[key]; !j.ended() && rapid.Bool().Draw(t, "by position") {
		ref = Ref{Position: j.at}
	}
	return Item{Cancel: &ref, IfPending: true, IfUnfinished: true}
}

func (m *idsModel) cancelJob(t *rapid.T) {
	key, j := m.drawHolder(t)
	item := m.drawCancel(t, key)
	item.Cancel.Undoes = item.Cancel.MessageID != "" && rapid.Bool().Draw(t, "by its own step")
	if item.Cancel.Undoes && !j.cancelled && j.freeMS > m.nowMS {
		j.undone = true
	}
	if rapid.Bool().Draw(t, "transaction") {
		_, err := m.transact(item)
		m.check(err)
	} else {
		m.cancel(*item.Cancel, false)
	}
	j.noteCancel()
}

func (m *idsModel) cancelAndEnqueue(t *rapid.T) {
	key, j := m.drawHolder(t)
	next, e := m.drawJob(t, key)
	want := OutcomePublished
	if j.cleansUp() {
		want = OutcomeRejected
	}
	if j.finished { // The cancel finds nothing to stop.
		want = m.outcome(j, next, &e)
	}
	m.record(key, next, m.commitItems(m.drawCancel(t, key), Item{Publish: &e}), want)
}

// work lets a worker take one step of a job.
func (m *idsModel) work(t *rapid.T) {
	_, j := m.drawHolder(t)
	if j.ended() || j.dead || j.at.DueMS > m.nowMS {
		t.Skip()
	}
	switch action := rapid.SampledFrom([]string{"step", "step", "snooze", "die", "ack", "finish"}).Draw(t, "action"); {
	case action == "step":
		m.apply(m.delivered(j.at, RecordWrite{Action: ActionStep, Name: "charge", HasValue: true}))
		j.started = true
	case action == "snooze":
		m.answer(j.at, FailureSnooze)
	case action == "die":
		m.answer(j.at, FailureGiveUp)
		j.dead = true
	case j.cancelling:
		m.want(Done, j.at, RecordWrite{Action: ActionCancel})
		j.cancelling = false
		j.cancelled = true
	case action == "ack":
		m.answer(j.at, 0)
		j.finished = true
	default:
		j.result = fmt.Append(nil, j.at)
		m.want(Done, j.at, RecordWrite{Action: ActionFinish, HasValue: true, Value: j.result})
		j.finished = true
	}
}

// checkLookups compares the lookup of each name, and the search under all keys, with the model.
func (m *idsModel) checkLookups(t *rapid.T) {
	var want []base.Position
	for _, key := range modelKeys {
		view := m.job(refOf(key))
		j := cmp.Or(m.jobs[key], &namedJob{finished: true})
		remembered := !j.ended() || j.freeMS > m.nowMS
		if (remembered || m.jobs[key] == nil) && view.Position != j.at {
			t.Fatalf("the key %q leads to %+v instead of %+v", key, view, j)
		}
		if slices.Contains(m.superseded, view.Position) {
			t.Fatalf("the key %q leads to the earlier job %+v", key, view)
		}
		if view.Position == j.at && view.HasResult && !slices.Equal(view.Result, j.result) {
			t.Fatalf("the job %+v has the result %q", j, view.Result)
		}
		if view.Status != StatusUnknown {
			want = append(want, view.Position)
		}
	}
	matches, err := FindByID(m.v, testPartition, m.nowMS, "a", len(modelKeys)+1)
	m.check(err)
	var got []base.Position
	for _, match := range matches {
		got = append(got, match.At)
		for _, j := range m.jobs {
			if j.at == match.At && j.freeMS > m.nowMS && match.Cancelled != j.cancelled {
				t.Fatalf("the search finds %+v for %+v", match, j)
			}
		}
	}
	slices.SortFunc(got, base.Position.Compare)
	slices.SortFunc(want, base.Position.Compare)
	if !slices.Equal(got, want) || len(slices.Compact(want)) != len(got) {
		t.Fatalf("the search finds %v, and the lookups find %v", got, want)
	}
	m.records(keys.FamilyMessageID)
}

func newKeyedWorld(t rapid.TB, outer *testing.T) *waitingWorld {
	w := newWaitingWorld(t, newView(outer), Policy{MaxAttempts: 1000, MaxDeliveries: 1000})
	w.level = KeyedIDLevel
	w.policy.DedupWindowMS = 7 * oneDayMS
	return w
}

// Weeks pass, so that IDs expire, and retention deletes events and records before or after that.
func TestIDsMatchModel(outer *testing.T) {
	property.Check(outer, func(t *rapid.T) {
		m := &idsModel{waitingWorld: newKeyedWorld(t, outer), jobs: map[string]*namedJob{}}
		m.policy.RetentionMS = rapid.SampledFrom([]int64{oneDayMS, 30 * oneDayMS}).Draw(t, "retention")
		t.Repeat(map[string]func(*rapid.T){
			"enqueue":            m.enqueue,
			"enqueue again":      m.enqueue,
			"cancel":             m.cancelJob,
			"cancel and enqueue": m.cancelAndEnqueue,
			"work":               m.work,
			"work again":         m.work,
			"wait": func(t *rapid.T) {
				m.pass(rapid.SampledFrom([]int64{1, 10, 2 * oneDayMS, 16 * oneDayMS}).Draw(t, "ms"))
			},
			"": m.checkLookups,
		})
	})
}
