package timeline

import (
	"slices"

	"pgregory.net/rapid"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// unfinished reports whether some group may still run the event at a position, or has it as a dead
// letter. While a topic has no group, all its events count as unfinished.
func (m *modelPartition) unfinished(pos base.Position) bool {
	i := m.find(pos)
	stored := i >= 0 && m.events[i].Flags == 0
	copied := slices.ContainsFunc(m.copies(), func(c located) bool { return c.now == pos })
	if !stored && !copied {
		return false
	}
	for _, g := range m.groups {
		if g.start != 0 && g.standing(pos) != Acked {
			return true
		}
	}
	return m.living() == 0
}

// PublishUnique publishes an event that is unique while unfinished.
func (m *machine) PublishUnique(t *rapid.T) {
	m.raise(t)
	id := rapid.SampledFrom(m.ids).Draw(t, "partition")
	mp := m.model[id]
	e := NewEvent{
		MessageID: rapid.SampledFrom([]string{"a", "b"}).Draw(t, "id"), UniqueWhileUnfinished: true,
		DelayMS: rapid.Int64Range(0, 3).Draw(t, "delay"),
	}
	m.named++
	request := base.RequestID{Client: 1, Number: base.RequestNumberAt(m.clock.Millis()) + m.named}
	part := Part{Request: request, Events: 1}
	var got []Published
	m.apply(t, func(v storage.View) (err error) {
		command := &Publish{Batches: []Batch{{Partition: id, Events: []NewEvent{e}, Parts: []Part{part}}}}
		got, err = ApplyPublish(testEnv(v, m.clock, &m.limits), m.clock, command)
		return err
	})
	// Publish repeats the request later, and expects the same answer although the event has ended.
	mp.requests = append(mp.requests, modelRequest{part, []NewEvent{e}, got})

	// The model's feature level forgets an ID after its window. TestUniqueJobHoldsItsIDUntilItEnds
	// covers older jobs.
	newest := mp.ids[e.MessageID]
	inWindow := newest.free > m.clock.Millis()
	switch duplicate := got[0].Outcome == OutcomeDuplicate; {
	case inWindow && mp.unfinished(newest.now):
		if want := (Published{Outcome: OutcomeDuplicate, Position: newest.now, Handle: newest.handle}); got[0] != want {
			t.Fatalf("published %+v beside an unfinished event, want %+v", got[0], want)
		}
	case duplicate && (inWindow || !mp.unfinished(got[0].Position)):
		t.Fatalf("the event is a duplicate of %v, although the newest one has ended", got[0].Position)
	case !duplicate:
		mp.publishOverEnded(t, m, &e, got[0])
	}
}

// publishOverEnded checks that an event was published as if its ID had never been used.
func (m *modelPartition) publishOverEnded(t *rapid.T, by *machine, e *NewEvent, got Published) {
	before, known := m.ids[e.MessageID]
	delete(m.ids, e.MessageID)
	want := m.publish(by, e)
	if !sameAnswer(got, want) {
		t.Fatalf("published %+v, want %+v", got, want)
	}
	switch taken := m.ids[e.MessageID]; {
	case want.Rejection == nil:
		taken.free = max(taken.free, by.clock.Millis()+1)
		m.ids[e.MessageID] = taken
	case known:
		m.ids[e.MessageID] = before
	}
}
