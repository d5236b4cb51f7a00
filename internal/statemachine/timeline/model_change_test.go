package timeline

import (
	"cmp"
	"slices"

	"pgregory.net/rapid"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// drawRef names an event by id, by where it stands or stood first, or one that does not exist.
func (m *modelPartition) drawRef(t *rapid.T) Ref {
	if len(m.events) > 0 && rapid.IntRange(0, 9).Draw(t, "real") > 0 {
		e := rapid.SampledFrom(m.events).Draw(t, "event")
		switch rapid.IntRange(0, 2).Draw(t, "by") {
		case 0:
			return Ref{Position: e.Position}
		case 1:
			return Ref{Position: e.Handle}
		}
	}
	if copies := m.copies(); len(copies) > 0 && rapid.Bool().Draw(t, "copy") {
		c := rapid.SampledFrom(copies).Draw(t, "copied")
		return Ref{Position: rapid.SampledFrom([]base.Position{c.now, c.handle}).Draw(t, "by handle")}
	}
	return Ref{MessageID: rapid.SampledFrom([]string{"a", "b", "c", "\x00", "\x00\x01"}).Draw(t, "id")}
}

// changeable returns the index of an event, or an answer if there is none that can be changed.
func (m *modelPartition) changeable(clockMS int64, ref Ref) (int, Changed) {
	i := slices.IndexFunc(m.events, func(e Event) bool {
		return e.Position == ref.Position || e.Handle == ref.Position
	})
	if ref.MessageID != "" {
		known := m.ids[ref.MessageID]
		if known.free <= clockMS {
			return -1, Changed{Result: ResultNotFound}
		}
		if i = m.find(known.now); i < 0 && known.now.Compare(m.floor) > 0 {
			return -1, Changed{ResultAlreadyCancelled, known.now}
		}
	}
	if i >= 0 && m.events[i].Flags&FlagCancelled != 0 {
		return -1, Changed{ResultAlreadyCancelled, m.events[i].Position}
	}
	return i, Changed{Result: ResultNotFound}
}

func (m *modelPartition) remove(i int) {
	m.bytes -= uint64(len(appendEvent(nil, &m.events[i])))
	m.events = slices.Delete(m.events, i, i+1)
}

func (m *modelPartition) cancel(clockMS int64, ref Ref) Changed {
	i, result := m.changeable(clockMS, ref)
	if i < 0 {
		if id := m.ids[ref.MessageID]; id.free > clockMS {
			ref.Position = id.now
		}
		copies := m.copies()
		named := func(c located) bool { return c.now == ref.Position || c.handle == ref.Position }
		if at := slices.IndexFunc(copies, named); at >= 0 && result.Result == ResultNotFound {
			m.withdraw(clockMS, copies[at].now)
			return Changed{ResultDelivered, copies[at].now}
		}
		return result
	}
	if pos := m.events[i].Position; pos.DueMS > clockMS {
		m.remove(i)
		return Changed{ResultCancelled, pos}
	}
	m.events[i].Flags = FlagCancelled
	m.withdraw(clockMS, m.events[i].Position)
	return Changed{ResultDelivered, m.events[i].Position}
}

// copies returns the events that groups may still get although the timeline does not have them, in
// order. A handle leads only to dead letters.
func (m *modelPartition) copies() (list []located) {
	for _, g := range m.groups {
		for pos, e := range g.retries {
			if e.Event != "" {
				list = append(list, located{pos, pos})
			}
		}
		for _, d := range g.dead {
			if e := &d.Event; e.Flags == 0 && m.find(e.Position) < 0 {
				list = append(list, located{e.Position, e.Handle})
			}
		}
	}
	slices.SortFunc(list, func(a, b located) int { return cmp.Or(a.now.Compare(b.now), a.handle.Compare(b.handle)) })
	return list
}

// withdraw has no group get an event any more, not even from its dead letters.
func (m *modelPartition) withdraw(clockMS int64, pos base.Position) {
	for _, g := range m.groups {
		delete(g.retries, pos)
		for i := range g.dead {
			if e := &g.dead[i].Event; e.Position == pos {
				e.Flags = FlagCancelled
				g.dead[i].BlocksKey = false
			}
		}
		m.advance(g, endOf(clockMS))
	}
}

// Cancel cancels some events of a partition.
func (m *machine) Cancel(t *rapid.T) {
	id := rapid.SampledFrom(m.ids).Draw(t, "partition")
	c, mp := &Cancel{Partition: id}, m.model[id]
	var want []Changed
	for range rapid.IntRange(1, 3).Draw(t, "events") {
		c.Events = append(c.Events, mp.drawRef(t))
	}
	for _, ref := range c.Events {
		want = append(want, mp.cancel(m.clock.Millis(), ref))
	}
	m.apply(t, func(v storage.View) error {
		got, err := ApplyCancel(testEnv(v, m.clock, &m.limits), c)
		if err == nil && !slices.Equal(got, want) {
			t.Fatalf("cancel %+v at %d answered %v, want %v", c, m.clock.Millis(), got, want)
		}
		return err
	})
}

// Move moves one event.
func (m *machine) Move(t *rapid.T) {
	m.raise(t)
	id := rapid.SampledFrom(m.ids).Draw(t, "partition")
	mp, clockMS := m.model[id], m.clock.Millis()
	c := &Move{Partition: id, Event: mp.drawRef(t), DueMS: max(0, clockMS+rapid.Int64Range(-5, 20).Draw(t, "due"))}
	if rapid.Bool().Draw(t, "payload") {
		c.Replace, c.Payload = true, []byte("new")
	}
	i, want := mp.changeable(clockMS, c.Event)
	refused := fault.Kind(0)
	if i >= 0 {
		e := &mp.events[i]
		want = Changed{ResultDue, e.Position}
		if c.DueMS == e.Position.DueMS && (!c.Replace || string(c.Payload) == string(e.Payload)) {
			want.Result = ResultMoved // before
		}
	}
	if e := (Event{}); i >= 0 && want.Position.DueMS > clockMS {
		e = mp.events[i]
		if c.Replace {
			e.Payload = c.Payload
		}
		n := NewEvent{
			MessageID: e.MessageID, OrderingKey: e.OrderingKey, Headers: e.Headers, Payload: e.Payload, DueMS: c.DueMS,
		}
		if f := new(newPublisher(testEnv(nil, m.clock, &m.limits), 0)).check(&n, false); f != nil {
			refused = f.Kind
		} else {
			mp.remove(i)
			e.Position, e.Revision = base.Position{DueMS: max(c.DueMS, clockMS, 1), Seq: mp.nextSeq}, m.clock
			mp.nextSeq++
			mp.add(e)
			if want = (Changed{ResultMoved, e.Position}); e.MessageID != "" {
				mp.ids[e.MessageID] = modelID{
					max(e.Position.DueMS, clockMS+m.limits.Window()), located{e.Position, e.Handle},
				}
			}
		}
	}
	m.apply(t, func(v storage.View) error {
		env := testEnv(v, m.clock, &m.limits)
		env.rules.growthNeedsQuota = true
		got, err := ApplyMove(env, m.clock, c)
		if refused != 0 && fault.KindOf(err) == refused {
			return nil
		}
		if err == nil && (got != want || refused != 0) {
			t.Fatalf("move %+v at %d answered %v, want %v", c, clockMS, got, want)
		}
		return err
	})
}
