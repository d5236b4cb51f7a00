package timeline

import (
	"fmt"
	"math"
	"slices"
	"testing"

	"pgregory.net/rapid"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/disk/engine"
	"github.com/almanacdb/almanac/internal/test/memengine"
)

// checkCount compares counts with the model.
func (m *machine) checkCount(t *rapid.T) {
	clockMS := m.clock.Millis()
	c := &Count{StepMS: rapid.SampledFrom([]int64{0, 0, 7}).Draw(t, "step")}
	c.Outcomes = rapid.Bool().Draw(t, "outcomes")
	c.States = rapid.SampledFrom([]States{Pending, Due, Due | Cancelled, Pending | Due | Cancelled}).Draw(t, "states")
	if rapid.Bool().Draw(t, "filtered") {
		c.FromMS, c.ToMS = rapid.Int64Range(0, clockMS+9).Draw(t, "from"), rapid.Int64Range(0, clockMS+19).Draw(t, "to")
		c.IDPrefix = rapid.SampledFrom([]string{"", "", "a"}).Draw(t, "prefix")
	}
	want := make(steps)
	for _, id := range m.ids {
		for _, e := range m.model[id].events {
			due := e.Position.DueMS
			if c.States&stateAt(clockMS, e.Position) == 0 || due < c.FromMS || c.ToMS != 0 && due >= c.ToMS ||
				!c.selects(&e) {
				continue
			}
			s := Step{Events: 1, Bytes: uint64(len(appendEvent(nil, &e)))}
			if c.StepMS > 0 {
				s.FromMS = due / c.StepMS * c.StepMS
			}
			if c.Outcomes {
				m.judge(t, id, &e, &s)
			}
			want.add(&s)
		}
	}
	got, err := ReadCount(m.e, m.e.DiskUsage, m.ids[0].Topic, 0, 257, clockMS, c)
	if err != nil || !slices.Equal(got, want.sorted()) {
		t.Fatalf("%+v at %d counts %+v, %v; want %+v", c, clockMS, got, err, want.sorted())
	}
}

// judge adds what became of an event, as Find says it of one.
func (m *machine) judge(t *rapid.T, id base.PartitionID, e *Event, s *Step) {
	f, ok, err := Find(m.e, id, m.clock.Millis(), &Ref{Position: e.Position})
	if !ok || err != nil {
		t.Fatal(ok, err)
	}
	if f.State == Pending || e.Flags.Withdrawn() {
		return
	}
	stands := func(any ...DeliveryState) bool {
		return slices.ContainsFunc(f.Groups, func(g GroupState) bool { return slices.Contains(any, g.DeliveryState) })
	}
	if stands(Unsettled, Retried) {
		s.Waiting++
	} else if stands(DeadLettered) {
		s.Dead++
	}
}

// counted is a partition with n events, one of each millisecond, of which due are due.
func counted(t *testing.T, n, due int) engine.Engine {
	t.Helper()
	e := memengine.New(memengine.Options{})
	for from := 0; from < n; from += 1000 {
		b := e.NewBatch(true)
		p := Publish{Batches: []Batch{{Partition: testPartition, Events: make([]NewEvent, 1000)}}}
		for i := range p.Batches[0].Events {
			p.Batches[0].Events[i] = NewEvent{DueMS: int64(from + i + 1), Payload: make([]byte, 100)}
		}
		if _, err := ApplyPublish(testEnv(b, at(0), &base.TopicPolicy{}), at(0), &p); err != nil {
			t.Fatal(err)
		}
		if err := b.Commit(false); err != nil {
			t.Fatal(err)
		}
	}
	b := e.NewBatch(true) // the events fell due, and another partly fills the last thousand
	for range 2 * checkpointEvery {
		p := Publish{
			Batches: []Batch{
				{Partition: testPartition, Events: []NewEvent{{DueMS: math.MaxInt32, Payload: make([]byte, 100)}}},
			},
		}
		if _, err := ApplyPublish(testEnv(b, at(int64(due)), &base.TopicPolicy{}), at(int64(due)), &p); err != nil {
			t.Fatal(err)
		}
	}
	if err := b.Commit(false); err != nil {
		t.Fatal(err)
	}
	return e
}

// With count checkpoints, a count does not have to scan the due events.
func TestCountUsesCheckpoints(t *testing.T) {
	const n, due = 20_000, 15_000
	e := counted(t, n, due)
	p := newPartition(testPartition)
	last, total, err := p.checkpointBefore(e, &Stats{}, endOf(due))
	if err != nil || last.DueMS != due || total.Events != due {
		t.Fatalf("the last milestone is at %v with %+v, %v", last, total, err)
	}
	if at, before, err := p.checkpointBefore(e, &Stats{}, endOf(due-1)); err != nil || at.DueMS >= due ||
		int64(before.Events) != at.DueMS {
		t.Errorf("the one before is at %v with %+v, %v", at, before, err)
	}
	for states, want := range map[States]uint64{
		Pending: n - due + 2*checkpointEvery, Due | Cancelled: due, Pending | Due | Cancelled: n + 2*checkpointEvery,
	} {
		c := counter{
			Count: &Count{Filter: Filter{States: states}}, r: e, sizes: e.DiskUsage, clockMS: due, left: 10,
			steps: make(steps), p: p,
		}
		if err := c.partition(); err != nil || c.steps[0].Events != want || c.steps[0].Estimated {
			t.Errorf("states %d: %+v, %v; want %d events", states, c.steps[0], err, want)
		}
	}
}

// While no event is pending, a count checkpoint is written without a scan.
func TestCheckpointNeedsNoScanWithoutPendingEvents(t *testing.T) {
	v := memengine.New(memengine.Options{}).NewBatch(true)
	defer v.Close()
	p := Publish{Batches: []Batch{{Partition: testPartition, Events: make([]NewEvent, checkpointEvery+9)}}}
	for range 2 {
		if _, err := ApplyPublish(testEnv(v, at(7000), &base.TopicPolicy{}), at(7000), &p); err != nil {
			t.Fatal(err)
		}
	}
	last, total, err := newPartition(testPartition).checkpointBefore(v, &Stats{}, endOf(7000))
	if want := uint64(2 * (checkpointEvery + 9)); err != nil || last != (base.Position{DueMS: 7000, Seq: want - 1}) ||
		total.Events != want {
		t.Errorf("%v, %+v, %v", last, total, err)
	}
}

// A count that has spent its scan budget estimates the rest, and flags the result as estimated.
func TestCountEstimatesBeyondScanBudget(t *testing.T) {
	const n = 20_000
	e := counted(t, n, 0)
	for _, step := range []int64{0, 1000} {
		t.Run(fmt.Sprint(step), func(t *testing.T) {
			c := counter{
				Count: &Count{Filter: Filter{States: Pending, ToMS: n + 1}, StepMS: step},
				r:     e, sizes: e.DiskUsage, left: 3000, steps: make(steps), p: newPartition(testPartition),
			}
			if err := c.partition(); err != nil {
				t.Fatal(err)
			}
			total := Step{}
			for _, s := range c.steps {
				total.add(s)
			}
			if !total.Estimated || total.Events < n*8/10 || total.Events > n*12/10 {
				t.Errorf("counted %+v, want about %d", total, n)
			}
			if step == 0 && c.left < 3000-fewEvents {
				t.Errorf("looked at %d events, although it was clear after %d that there are too many",
					3000-c.left, fewEvents)
			}
			if step > 0 && (c.steps[1000].Estimated || c.steps[1000].Events != 1000 || !c.steps[9000].Estimated) {
				t.Errorf("%+v, then %+v", c.steps[1000], c.steps[9000])
			}
			c.Exact, c.left, c.steps = true, 10, make(steps)
			if err := c.partition(); err != nil || step == 0 && (c.steps[0].Events != n || c.steps[0].Estimated) {
				t.Errorf("counted %+v exactly, %v", c.steps[0], err)
			}
		})
	}
}

// A count between two due times scans twice, and the first scan can spend the whole budget.
func TestCountEstimatesWithoutSample(t *testing.T) {
	const n = 20_000
	e := counted(t, n, 0)
	c := counter{Count: &Count{}, r: e, sizes: e.DiskUsage, left: 0, p: newPartition(testPartition)}
	meta, _, err := c.p.readMeta(e)
	if err != nil {
		t.Fatal(err)
	}
	var total Step
	if err := c.scan(&meta, base.Position{}, endOf(n), func(s Step) { total.add(&s) }); err != nil {
		t.Fatal(err)
	}
	if !total.Estimated || total.Events < n*8/10 || total.Events > n*12/10 {
		t.Errorf("counted %+v, want about %d", total, n)
	}
}
