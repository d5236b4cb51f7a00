package timeline

import (
	"slices"
	"testing"

	"pgregory.net/rapid"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// Retention in the model. It looks at one event after the other.

// frequentCheckpoints lets partitions have many milestones, although a model has few events.
func frequentCheckpoints(t *testing.T) {
	was := checkpointEvery
	checkpointEvery = 3
	t.Cleanup(func() { checkpointEvery = was })
}

func (m *machine) sum(events []Event) (s Sum) {
	for i := range events {
		one := Sum{Events: 1, Bytes: uint64(len(appendEvent(nil, &events[i])))}
		if m.limits.KeyIndex || events[i].Handle != events[i].Position {
			one.Indexed = 1
		}
		s.add(one)
	}
	return s
}

// eventOf returns an event, or the copy that an entry to retry has.
func (m *modelPartition) eventOf(pos base.Position, entry Retry) Event {
	if i := m.find(pos); i >= 0 {
		return m.events[i]
	}
	e, err := decodeEvent(pos, []byte(entry.Event))
	if err != nil {
		panic(err)
	}
	return e
}

func (g *modelGroup) deadBytes() (n uint64) {
	for _, d := range g.dead {
		n += uint64(len(appendDead(nil, &d, d.Event.Position, appendEvent(nil, &d.Event))))
	}
	return n
}

// needs says whether the group may still get an event.
func (g *modelGroup) needs(pos base.Position) bool {
	e, listed := g.retries[pos]
	return pos.Compare(g.cursor) > 0 || listed && e.Event == ""
}

// used returns the bytes of events and dead letters.
func (m *modelPartition) used() uint64 {
	n := m.bytes
	for _, g := range m.groups {
		if g.start != 0 {
			n += g.deadBytes()
		}
	}
	return n
}

// retain returns how many events go.
func (m *modelPartition) retain(clockMS int64, limits *base.TopicPolicy) (n int) {
	used := m.used()
	for ; n < len(m.events); n++ {
		pos := m.events[n].Position
		old := limits.RetentionMS > 0 && pos.DueMS <= clockMS-limits.RetentionMS
		many := limits.RetentionBytes > 0 && used > limits.RetentionBytes
		if pos.DueMS > clockMS || !old && !many {
			break
		}
		needed := false
		for _, g := range m.groups {
			needed = needed || g.start != 0 && g.needs(pos)
		}
		if needed && !limits.RetentionHard {
			break
		}
		used -= uint64(len(appendEvent(nil, &m.events[n])))
	}
	return n
}

// Sweep compares what goes with the model.
func (m *machine) Sweep(t *rapid.T) {
	m.raise(t)
	clockMS := m.clock.Millis()
	s := &Sweep{Partitions: m.ids[:rapid.IntRange(1, 2).Draw(t, "partitions")]}
	var got []Swept
	m.apply(t, func(v storage.View) (err error) {
		got, err = ApplySweep(testEnv(v, m.clock, &m.limits), s)
		return err
	})
	for i, id := range s.Partitions {
		mp := m.model[id]
		for _, g := range mp.groups {
			g.dead = slices.DeleteFunc(g.dead, func(d DeadLetter) bool {
				return g.policy.DeadRetentionMS > 0 && d.DiedMS+g.policy.DeadRetentionMS <= clockMS
			})
		}
		n := mp.retain(clockMS, &m.limits)
		freed := m.sum(mp.events[:n])
		if got[i].Freed != freed || got[i].More {
			t.Fatalf("sweep of %v freed %+v, want %+v", id, got[i], freed)
		}
		next, err := NextSweep(m.e, id, Level, &m.limits, clockMS, base.Lead{})
		if err != nil || next != 0 && next <= clockMS {
			t.Fatalf("after a sweep of %v at %d, the next is due at %d, %v", id, clockMS, next, err)
		}
		if n == 0 {
			continue
		}
		mp.drop(t, n, got[i].Floor, clockMS)
		mp.gone.add(freed)
		mp.bytes -= freed.Bytes
		mp.due = nil
	}
}

// drop deletes the first n events. floor is the new one.
func (m *modelPartition) drop(t *rapid.T, n int, floor base.Position, clockMS int64) {
	if floor.Compare(m.events[n-1].Position) < 0 || n < len(m.events) && floor.Compare(m.events[n].Position) >= 0 ||
		floor.DueMS > clockMS {
		t.Fatalf("%d events went, and the floor is %v", n, floor)
	}
	for _, g := range m.groups {
		if g.start == 0 {
			continue
		}
		for _, e := range m.events[:n] {
			entry, listed := g.retries[e.Position]
			switch {
			case listed && entry.Event == "":
				delete(g.retries, e.Position)
				g.dropped++
			case e.Position.Compare(g.cursor) > 0 && !g.settled[e.Position] && e.Flags == 0:
				g.dropped++
			}
			delete(g.settled, e.Position)
		}
		if g.cursor.Compare(floor) < 0 {
			g.cursor = floor
			m.advance(g, endOf(clockMS))
		}
	}
	m.events, m.floor = m.events[n:], floor
}
