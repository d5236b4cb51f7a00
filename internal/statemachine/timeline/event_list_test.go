package timeline

import (
	"slices"
	"testing"

	"pgregory.net/rapid"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/test/memengine"
)

// checkList reads the events of all partitions page by page, with any filter, and finds some by
// name.
func (m *machine) checkList(t *rapid.T) {
	clockMS := m.clock.Millis()
	l := List{
		Events: rapid.IntRange(1, 5).Draw(t, "page"),
		Bytes:  rapid.SampledFrom([]int{1, 200, MaxPageBytes}).Draw(t, "bytes"),
	}
	l.States = rapid.SampledFrom([]States{Pending, Due, Due | Cancelled, Pending | Due | Cancelled}).Draw(t, "states")
	if rapid.Bool().Draw(t, "filtered") {
		l.FromMS, l.ToMS = rapid.Int64Range(0, clockMS+9).Draw(t, "from"), rapid.Int64Range(0, clockMS+19).Draw(t, "to")
		l.IDPrefix = rapid.SampledFrom([]string{"", "a", "\x00"}).Draw(t, "prefix")
	}
	var want []Listed
	for _, id := range m.ids {
		for _, e := range m.model[id].events {
			state := Due
			if e.Position.DueMS > clockMS {
				state = Pending
			}
			due := e.Position.DueMS
			if l.States&state != 0 && due >= l.FromMS && (l.ToMS == 0 || due < l.ToMS) && l.selects(&e) {
				want = append(want, Listed{Partition: id.Partition, State: state, Event: e})
			}
		}
	}
	slices.SortFunc(want, func(a, b Listed) int { return a.Place().Compare(b.Place()) })
	after, _ := l.bounds(clockMS)
	gone := int64(0)
	for _, id := range m.ids {
		if floor := m.model[id].floor; after.Compare(floor) < 0 {
			gone = max(gone, floor.DueMS)
		}
	}
	if page, err := ReadPage(m.e, m.ids[0].Topic, 0, 257, clockMS, &l); err != nil || page.GoneMS != gone {
		t.Fatalf("a list from %v says that events up to %d are gone, %v; want %d", after, page.GoneMS, err, gone)
	}
	for l.From != EndOfList {
		page, err := ReadPage(m.e, m.ids[0].Topic, 0, 257, clockMS, &l)
		if err != nil || len(page.Events) > min(l.Events, len(want)) || page.Next.Compare(l.From) <= 0 {
			t.Fatalf("a page from %v has %d events and goes on at %v, %v; %d are left",
				l.From, len(page.Events), page.Next, err, len(want))
		}
		for i, e := range page.Events {
			wantSameEvent(t, e.Event, want[i].Event)
			if e.State != want[i].State || e.Partition != want[i].Partition {
				t.Fatalf("listed %+v, want %+v", e, want[i])
			}
		}
		want, l.From = want[len(page.Events):], page.Next
	}
	if len(want) > 0 {
		t.Fatalf("%d events are not listed, the first %+v", len(want), want[0])
	}
}

// checkFind finds every event by its position, and what became of it in the groups.
func (m *machine) checkFind(t *rapid.T, id base.PartitionID, mp *modelPartition) {
	for _, e := range mp.events {
		f, ok, err := Find(m.e, id, m.clock.Millis(), &Ref{Position: e.Position})
		if err != nil || !ok || len(f.Groups) != mp.living() {
			t.Fatalf("event at %v is %+v, %v, %v", e.Position, f, ok, err)
		}
		wantSameEvent(t, f.Event, e)
		for _, g := range f.Groups {
			mg := mp.groups[g.Group]
			want := GroupState{Group: g.Group, DeliveryState: mg.standing(e.Position)}
			if want.DeliveryState == Retried {
				want.Failures, want.NextMS = mg.retries[e.Position].Failures, mg.retries[e.Position].NotBeforeMS
			}
			if g != want {
				t.Fatalf("event at %v is %+v, want %+v", e.Position, g, want)
			}
		}
	}
	for name, taken := range mp.ids {
		f, ok, err := Find(m.e, id, m.clock.Millis(), &Ref{MessageID: name, AnyKey: true})
		unfinished := slices.ContainsFunc(f.Groups, func(g GroupState) bool { return g.DeliveryState != Acked })
		if unfinished && f.MessageID == name && (taken.free <= m.clock.Millis() || mp.find(taken.now) < 0) {
			continue // see TestUnfinishedJobsKeepTheirNames
		}
		if err != nil || ok != (taken.free > m.clock.Millis() && mp.find(taken.now) >= 0) ||
			ok && (f.Position != taken.now || f.MessageID != name) {
			t.Fatalf("event %q is %+v, %v, %v; want it at %v", name, f, ok, err, taken)
		}
		if f, found, err := Find(m.e, id, m.clock.Millis(), &Ref{Position: taken.handle}); err != nil ||
			ok && (!found || f.Position != taken.now) {
			t.Fatalf("event with the handle %v is %+v, %v; want it at %v", taken.handle, f, err, taken)
		}
	}
	if f, ok, err := Find(m.e, id, m.clock.Millis(), &Ref{MessageID: "none"}); ok || err != nil {
		t.Fatalf("found %+v, %v", f, err)
	}
}

// With a filter that matches few events, pages end before they are full, but the listing still
// reaches the end.
func TestListIsBounded(t *testing.T) {
	v := memengine.New(memengine.Options{}).NewBatch(true)
	defer v.Close()
	p := Publish{Batches: []Batch{{Partition: testPartition, Events: make([]NewEvent, maxListScans+10)}}}
	for i := range p.Batches[0].Events {
		p.Batches[0].Events[i].DueMS = int64(i + 1)
	}
	p.Batches[0].Events[maxListScans+5].MessageID = "x"
	if _, err := ApplyPublish(testEnv(v, 0, &base.TopicPolicy{}), 1, &p); err != nil {
		t.Fatal(err)
	}
	l := List{Filter: Filter{States: Pending, IDPrefix: "x"}, Events: 10, Bytes: 1 << 20}
	page, err := ReadPage(v, testPartition.Topic, testPartition.Partition, testPartition.Partition+1, 0, &l)
	if err != nil || len(page.Events) != 0 || page.Next.DueMS != maxListScans {
		t.Fatalf("%+v, %v", page, err)
	}
	l.From = page.Next
	page, err = ReadPage(v, testPartition.Topic, testPartition.Partition, testPartition.Partition+1, 0, &l)
	if err != nil || len(page.Events) != 1 || page.Next != EndOfList {
		t.Fatalf("%+v, %v", page, err)
	}
}

// When one partition holds most of the range's events, it determines the end of every page. The
// later events of the other partitions must not be scanned again for each page.
func TestListDoesNotRescanPartitionsForEachPage(t *testing.T) {
	v := newView(t)
	events := 0
	for partition, n := range map[base.Partition]int{0: 900, 1: 900, 2: 900, 99: 10_000} {
		b := Batch{Partition: base.PartitionID{Topic: testPartition.Topic, Partition: partition}}
		for i := range n {
			b.Events = append(b.Events, NewEvent{DueMS: int64(20_000 - n + i)})
		}
		if _, err := ApplyPublish(testEnv(v, at(1000), &untilDue),
			at(1000), &Publish{Batches: []Batch{b}}); err != nil {
			t.Fatal(err)
		}
		events += n
	}
	r := &probe{View: v}
	for l := (List{
		Filter: Filter{States: Pending, IDPrefix: "none"}, Events: MaxPageEvents, Bytes: MaxPageBytes,
	}); l.From != EndOfList; {
		page, err := ReadPage(r, testPartition.Topic, 0, 100, 1000, &l)
		if err != nil {
			t.Fatal(err)
		}
		l.From = page.Next
	}
	if r.steps > 2*events {
		t.Errorf("%d events took %d steps", events, r.steps)
	}
}
