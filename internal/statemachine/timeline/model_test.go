package timeline

import (
	"bytes"
	"fmt"
	"maps"
	"slices"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"
	"pgregory.net/rapid"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/disk/engine"
	"github.com/almanacdb/almanac/internal/disk/pebbleengine"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
	"github.com/almanacdb/almanac/internal/test/memengine"
	"github.com/almanacdb/almanac/internal/test/property"
)

// The model: a partition is a sorted list of events, a group a set of settled
// positions. It is as naive as can be, so that it is right by inspection.

type modelPartition struct {
	nextSeq  uint64
	bytes    uint64
	events   []Event // in position order
	ids      map[string]modelID
	groups   map[base.GroupID]*modelGroup
	requests []modelRequest
	due      []base.Position // events seen due by the last check: their order is final
	gone     Sum             // of what retention deleted
	floor    base.Position
	ahead    int             // bytes of an atomic part that were judged
	instead  map[string]bool // ids whose events that part replaces
	judged   bool            // the part that is being published was judged
}

func (m *modelPartition) find(pos base.Position) int {
	return slices.IndexFunc(m.events, func(e Event) bool { return e.Position == pos })
}

// modelID is a message id that is taken until free.
type modelID struct {
	free int64
	located
}

// modelRequest is a part that a request published.
type modelRequest struct {
	part    Part
	events  []NewEvent
	answers []Published
}

// machine drives the model and the package side by side.
type machine struct {
	e      engine.Engine
	limits base.TopicPolicy
	clock  base.Timestamp
	policy Policy // of the groups
	ids    []base.PartitionID
	named  uint64 // number of requests
	model  map[base.PartitionID]*modelPartition
}

func newMachine(t *rapid.T, e engine.Engine, topic base.TopicID) *machine {
	m := &machine{
		e:      e,
		clock:  base.TimestampAt(rapid.SampledFrom([]int64{0, 1000}).Draw(t, "start ms")),
		policy: drawPolicy(t),
		ids:    []base.PartitionID{{Topic: topic, Partition: 0}, {Topic: topic, Partition: 256}},
		model:  map[base.PartitionID]*modelPartition{},
		limits: base.TopicPolicy{
			DedupWindowMS: rapid.SampledFrom([]int64{0, base.WhilePending, 3, 2 * hourMS}).Draw(t, "dedup window"),
			MaxEventBytes: rapid.SampledFrom([]uint64{0, 12}).Draw(t, "most bytes"),
			MaxHorizonMS:  rapid.SampledFrom([]int64{0, 15}).Draw(t, "horizon"),
			KeyIndex:      rapid.Bool().Draw(t, "key index"),

			RetentionMS:    rapid.SampledFrom([]int64{0, 4, hourMS}).Draw(t, "retention"),
			QuotaBytes:     rapid.SampledFrom([]uint64{0, 0, 300}).Draw(t, "quota"),
			RetentionBytes: rapid.SampledFrom([]uint64{0, 200}).Draw(t, "most kept"),
			RetentionHard:  rapid.IntRange(0, 2).Draw(t, "hard") == 0,
		},
	}
	for _, id := range m.ids {
		m.model[id] = &modelPartition{ids: map[string]modelID{}, groups: map[base.GroupID]*modelGroup{}}
	}
	return m
}

// apply runs one command in a batch of its own, as a replica does.
func (m *machine) apply(t *rapid.T, fn func(v storage.View) error) {
	b := m.e.NewBatch(true)
	defer b.Close()
	if err := fn(strict{b}); err != nil {
		t.Fatal(err)
	}
	if err := b.Commit(false); err != nil {
		t.Fatal(err)
	}
}

const hourMS = 3_600_000

func (m *machine) raise(t *rapid.T) {
	by := rapid.SampledFrom([]uint64{1, 1, 1 << base.LogicalBits, 5 << base.LogicalBits}).Draw(t, "raise")
	if rapid.IntRange(0, 19).Draw(t, "far") == 0 {
		by = rapid.SampledFrom([]uint64{hourMS, 100 * hourMS, 400 * hourMS}).Draw(t, "by ms") << base.LogicalBits
	}
	m.clock += base.Timestamp(by)
}

func (m *machine) drawEvent(t *rapid.T) NewEvent {
	e := drawEvent(t)
	clockMS := m.clock.Millis()
	switch rapid.IntRange(0, 3).Draw(t, "when") {
	case 0:
		e.DueMS = max(clockMS+rapid.Int64Range(-5, 20).Draw(t, "due"), 1)
	case 1:
		e.DelayMS = rapid.Int64Range(-3, 20).Draw(t, "delay")
	}
	if rapid.IntRange(0, 15).Draw(t, "later") == 0 {
		e.DueMS = clockMS + rapid.Int64Range(1, 1000*hourMS).Draw(t, "far due")
	}
	e.Replace = rapid.IntRange(0, 4).Draw(t, "replace") == 0
	if rapid.IntRange(0, 4).Draw(t, "expects") == 0 {
		e.Expects, e.LastSeq = true, rapid.Int64Range(-2, 5).Draw(t, "last")
	}
	return e
}

func drawEvent(t *rapid.T) NewEvent {
	e := NewEvent{Payload: rapid.SliceOfN(rapid.Byte(), 0, 8).Draw(t, "payload")}
	if rapid.Bool().Draw(t, "has id") {
		e.MessageID = rapid.SampledFrom([]string{"a", "b", "c", "\x00", "\x00\x01"}).Draw(t, "id")
	}
	if rapid.Bool().Draw(t, "has more") {
		e.OrderingKey = rapid.SliceOfN(rapid.SampledFrom([]byte{0, 1, 255}), 0, 2).Draw(t, "key")
		for range rapid.IntRange(0, 2).Draw(t, "headers") {
			e.Headers = append(e.Headers, Header{
				Name:  rapid.StringN(0, 3, 9).Draw(t, "name"),
				Value: rapid.SliceOfN(rapid.Byte(), 0, 3).Draw(t, "value"),
			})
		}
	}
	return e
}

func (m *machine) Publish(t *rapid.T) {
	m.raise(t)
	clockMS := m.clock.Millis()
	var p Publish
	var want []Published
	for range rapid.IntRange(1, 3).Draw(t, "batches") {
		b := Batch{Partition: rapid.SampledFrom(m.ids).Draw(t, "partition")}
		mp := m.model[b.Partition]
		mp.requests = slices.DeleteFunc(mp.requests, func(q modelRequest) bool {
			return q.part.Request.Since().Millis() < clockMS-5*minuteMS
		})
		if len(mp.requests) > 0 && rapid.IntRange(0, 3).Draw(t, "again") == 0 {
			q := rapid.SampledFrom(mp.requests).Draw(t, "request")
			b.Events, b.Parts, want = append(b.Events, q.events...), append(b.Parts, q.part), append(want, q.answers...)
		}
		for range rapid.IntRange(0, 2).Draw(t, "parts") {
			var own []NewEvent
			for range rapid.IntRange(0, 4).Draw(t, "events") {
				own = append(own, m.drawEvent(t))
			}
			m.named++
			q := modelRequest{events: own, part: Part{
				Request: base.RequestID{Client: 1, Number: base.RequestNumberAt(clockMS) + m.named},
				Events:  uint32(len(own)), Atomic: rapid.IntRange(0, 2).Draw(t, "atomic") == 0,
			}}
			if rapid.IntRange(0, 3).Draw(t, "unnamed") == 0 {
				q.part.Request = base.RequestID{}
			}
			q.answers = mp.part(m, q.part.Atomic, own)
			b.Events, b.Parts, want = append(b.Events, own...), append(b.Parts, q.part), append(want, q.answers...)
			if q.part.Request != (base.RequestID{}) {
				mp.requests = append(mp.requests, q)
			}
		}
		p.Batches = append(p.Batches, b)
	}
	m.apply(t, func(v storage.View) error {
		got, err := ApplyPublish(testEnv(v, m.clock, &m.limits), m.clock, &p)
		if err == nil && !slices.EqualFunc(got, want, sameAnswer) {
			t.Fatalf("published %+v, want %+v", got, want)
		}
		return err
	})
}

// sameAnswer compares answers; of refusals only the kind.
func sameAnswer(a, b Published) bool {
	same := fault.KindOf(a.reason()) == fault.KindOf(b.reason())
	a.Rejection, b.Rejection = nil, nil
	return same && a == b
}

func (p *Published) reason() error {
	if p.Rejection == nil {
		return nil
	}
	return p.Rejection
}

// part publishes events one by one. Of an atomic part it first tries each alone.
func (m *modelPartition) part(by *machine, atomic bool, events []NewEvent) (answers []Published) {
	m.instead = map[string]bool{}
	defer func() { m.instead = nil }()
	for i := range events {
		e := events[i]
		if atomic {
			alone := *m
			alone.events, alone.ids = slices.Clone(m.events), maps.Clone(m.ids)
			growth := m.growth(by, &e)
			bad := alone.publish(by, &e)
			if bad.Outcome != OutcomeDuplicate {
				m.ahead += growth
				m.instead[e.MessageID] = true
			}
			if bad.Rejection != nil {
				m.ahead = 0
				answers = slices.Repeat([]Published{refused(bad.Rejection.Kind)}, len(events))
				answers[i] = bad
				return answers
			}
		}
	}
	m.ahead, m.judged = 0, atomic
	for _, e := range events {
		e.Expects = e.Expects && !atomic
		answers = append(answers, m.publish(by, &e))
	}
	m.judged = false
	return answers
}

func refused(k fault.Kind) Published {
	return Published{Outcome: OutcomeRejected, Rejection: fault.New(k, "refused")}
}

// last returns the sequence of the last event of an ordering key.
func (m *modelPartition) last(key []byte) int64 {
	last := int64(-1)
	for _, e := range m.events {
		if bytes.Equal(e.OrderingKey, key) {
			last = max(last, int64(e.Position.Seq))
		}
	}
	return last
}

// growth returns by how many bytes an event makes the partition larger, in place of the one that it
// replaces.
func (m *modelPartition) growth(by *machine, e *NewEvent) int {
	n, known := e.Contents(), m.ids[e.MessageID]
	if i := m.find(known.now); e.Replace && i >= 0 && known.now.DueMS > by.clock.Millis() && !m.instead[e.MessageID] {
		n -= len(appendEvent(nil, &m.events[i]))
	}
	return n
}

func (m *modelPartition) publish(by *machine, e *NewEvent) Published {
	clockMS := by.clock.Millis()
	due := max(clockMS, e.DueMS, 1)
	if e.DueMS == 0 {
		due = max(clockMS+max(e.DelayMS, 0), 1)
	}
	size := len(e.Payload) + len(e.MessageID) + len(e.OrderingKey)
	for _, h := range e.Headers {
		size += len(h.Name) + len(h.Value)
	}
	switch {
	case by.limits.MaxEventBytes > 0 && size > int(by.limits.MaxEventBytes) && !(e.Replace && e.MessageID == "") &&
		!(e.Expects && (e.Replace || len(e.OrderingKey) == 0 || e.LastSeq < -1)):
		return refused(fault.TooLarge)
	case by.limits.MaxHorizonMS > 0 && due-clockMS > by.limits.MaxHorizonMS, e.Replace && e.MessageID == "",
		e.Expects && (e.Replace || len(e.OrderingKey) == 0 || !by.limits.KeyIndex || e.LastSeq < -1):
		return refused(fault.Invalid)
	}
	known, taken := m.ids[e.MessageID]
	taken = taken && known.free > clockMS
	if taken && !e.Replace {
		return Published{Outcome: OutcomeDuplicate, Position: known.now, Handle: known.handle}
	}
	if most, growth := int(by.limits.QuotaBytes), m.growth(by, e); most > 0 && !m.judged &&
		growth > 0 && int(m.used())+m.ahead+growth > most {
		return refused(fault.QuotaExceeded)
	}
	if last := m.last(e.OrderingKey); e.Expects && e.LastSeq != last {
		return Published{Outcome: OutcomeConflict, LastSeq: last, Rejection: fault.New(fault.Conflict, "")}
	}
	pos := base.Position{DueMS: due, Seq: m.nextSeq}
	m.nextSeq++
	answer := Published{Outcome: OutcomePublished, Position: pos, Handle: pos}
	if i := m.find(known.now); taken && i >= 0 && known.now.DueMS > clockMS {
		answer.Outcome, answer.Handle = OutcomeReplaced, known.handle
		m.bytes -= uint64(len(appendEvent(nil, &m.events[i])))
		m.events = slices.Delete(m.events, i, i+1)
	}
	if e.MessageID != "" {
		m.ids[e.MessageID] = modelID{max(due, clockMS+by.limits.Window()), located{pos, answer.Handle}}
	}
	ev := Event{
		Position: pos, Handle: answer.Handle, Revision: by.clock, MessageID: e.MessageID,
		OrderingKey: e.OrderingKey, Headers: e.Headers, Payload: e.Payload,
	}
	m.add(ev)
	return answer
}

func (m *modelPartition) add(e Event) {
	m.bytes += uint64(len(appendEvent(nil, &e)))
	m.events = append(m.events, e)
	slices.SortFunc(m.events, func(a, b Event) int { return a.Position.Compare(b.Position) })
}

func (m *machine) Advance(t *rapid.T) { m.raise(t) }

// Check compares everything that can be read with the model.
func (m *machine) Check(t *rapid.T) {
	var seen []base.PartitionID
	for _, id := range m.ids {
		mp := m.model[id]
		stats, ok, err := readStats(m.e, id)
		want := Stats{
			NextSeq: mp.nextSeq, Sum: m.sum(mp.events), Gone: mp.gone, Floor: mp.floor, Minute: stats.Minute,
			Buckets: stats.Buckets,
		}
		if err != nil || ok != (stats.Minute > 0 || mp.nextSeq > 0) || stats != want {
			t.Fatalf("stats %+v, %v, %v; want %+v", stats, ok, err, want)
		}
		if ok {
			seen = append(seen, id)
		}
		m.checkScan(t, id, mp)
		m.checkIDs(t, id, mp, stats.Buckets)
		m.checkGroups(t, id, mp)
		m.checkFind(t, id, mp)
		m.checkSurvey(t, id, mp)
	}
	if rapid.IntRange(0, 9).Draw(t, "list") == 0 {
		m.checkList(t)
		m.checkCount(t)
		m.checkTallies(t)
		m.checkRecords(t)
	}
	got, err := listPartitions(m.e, keys.PartitionSpan(m.ids[0].Topic, 0, 300))
	if err != nil || !slices.Equal(got, seen) {
		t.Fatalf("partitions %v, %v; want %v", got, err, seen)
	}
}

// checkIDs checks which message ids are taken.
func (m *machine) checkIDs(t *rapid.T, id base.PartitionID, mp *modelPartition, used buckets) {
	for _, name := range []string{"a", "b", "c", "\x00", "\x00\x01"} {
		got, taken, err := newPartition(id).findID(m.e, used, m.clock.Millis(), jobName{id: name, anyKey: true})
		want := mp.ids[name]
		if err != nil || taken != (want.free > m.clock.Millis()) ||
			taken && (got.located != want.located || got.freeMS != want.free) {
			t.Fatalf("id %q is taken: %v, %+v, %v; want %+v", name, taken, got, err, want)
		}
	}
}

func (m *machine) checkScan(t *rapid.T, id base.PartitionID, mp *modelPartition) {
	clockMS := m.clock.Millis()
	var due []Event
	var next int64
	for _, e := range mp.events {
		if e.Position.DueMS <= clockMS {
			due = append(due, e)
		} else if next == 0 {
			next = e.Position.DueMS
		}
	}
	all := scan(t, m.e, id, base.Position{}, clockMS, 0, 0, due, false)
	if len(all) < len(mp.due) || !slices.Equal(all[:len(mp.due)], mp.due) {
		t.Fatalf("order below the clock changed from %v to %v", mp.due, all)
	}
	mp.due = all
	// From anywhere, with a limit.
	from := rapid.IntRange(0, len(due)).Draw(t, "from")
	limit := rapid.IntRange(1, 4).Draw(t, "limit")
	var after base.Position
	if from > 0 {
		after = due[from-1].Position
	}
	end := min(from+limit, len(due))
	scan(t, m.e, id, after, clockMS, limit, 0, due[from:end], end < len(due))
	// One byte lets one event through.
	end = min(from+1, len(due))
	scan(t, m.e, id, after, clockMS, 0, 1, due[from:end], end < len(due))

	ms, ok, err := NextDue(m.e, id, clockMS)
	if err != nil || ok != (next > 0) || ok && ms != next {
		t.Fatalf("next due %d, %v, %v; want %d", ms, ok, err, next)
	}
}

func scan(
	t *rapid.T, r storage.Reader, id base.PartitionID, after base.Position, clockMS int64,
	limit, maxBytes int, want []Event, wantMore bool,
) (ps []base.Position) {
	more, err := ScanDue(r, id, after, clockMS, limit, maxBytes, func(e Event) bool {
		if len(ps) >= len(want) {
			t.Fatalf("scan passes %v, want no more after %d", e.Position, len(want))
		}
		wantSameEvent(t, e, want[len(ps)])
		ps = append(ps, e.Position)
		return true
	})
	if err != nil || len(ps) != len(want) || more != wantMore {
		t.Fatalf("scan passed %v, more %v, %v; want %d events, more %v", ps, more, err, len(want), wantMore)
	}
	return ps
}

// wantSameEvent compares events, empty and nil being equal.
func wantSameEvent(t *rapid.T, got, want Event) {
	t.Helper()
	same := got.Position == want.Position && got.Handle == want.Handle &&
		got.Revision == want.Revision && got.Flags == want.Flags && got.MessageID == want.MessageID &&
		bytes.Equal(got.OrderingKey, want.OrderingKey) && bytes.Equal(got.Payload, want.Payload) &&
		slices.EqualFunc(got.Headers, want.Headers, func(a, b Header) bool {
			return a.Name == b.Name && bytes.Equal(a.Value, b.Value)
		})
	if !same {
		t.Fatalf("event is %+v, want %+v", got, want)
	}
}

// Run a million steps with -rapid.steps=100 -rapid.checks=10000.
func TestModel(t *testing.T) {
	frequentCheckpoints(t)
	property.Check(t, func(t *rapid.T) {
		runModel(t, memengine.New(memengine.Options{}), 1, "")
	})
}

// This runs the model test on Pebble, which has its own implementation of iterators and batches.
// Each run uses a new topic in a store that still holds the data of earlier runs.
func TestModelOnPebble(t *testing.T) {
	e, err := pebbleengine.Open("", pebbleengine.Options{FS: vfs.NewMem()})
	if err != nil {
		t.Fatal(err)
	}
	defer e.Close()
	topic := base.TopicID(0)
	property.Check(t, func(t *rapid.T) {
		topic++
		runModel(t, e, topic, "check")
	})
}

// runModel takes random steps. The name of the step that compares everything is empty if it follows
// each other one.
func runModel(t *rapid.T, e engine.Engine, topic base.TopicID, check string) {
	m := newMachine(t, e, topic)
	cursors := map[string]base.Position{}
	steps := map[string]func(*rapid.T){
		"publish": m.Publish,
		"unique":  m.PublishUnique,
		"advance": m.Advance,
		"create":  m.CreateGroup,
		"alter":   m.AlterGroup,
		"open":    m.OpenGroup,
		"settle":  m.Settle,
		"settle2": m.Settle, // twice as likely
		"exhaust": m.Exhaust,
		"letters": m.DeadLetterOp,
		"sweep":   m.Sweep,
		"cancel":  m.Cancel,
		"move":    m.Move,
		"change":  m.ChangeGroup,
		check: func(t *rapid.T) {
			m.Check(t)
			for _, id := range m.ids {
				err := listGroups(m.e, id, func(g Group) bool {
					k := fmt.Sprint(id, g.Group, g.Generation, g.Deleted())
					if g.Cursor.Compare(cursors[k]) < 0 {
						t.Fatalf("cursor of %s moved back from %v to %v", k, cursors[k], g.Cursor)
					}
					cursors[k] = g.Cursor
					return true
				})
				if err != nil {
					t.Fatal(err)
				}
			}
		},
	}
	t.Repeat(steps)
	steps[check](t)
}
