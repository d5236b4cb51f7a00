package enginetest

import "maps"

// contentMap is the expected content of an engine, as a plain map.
type contentMap map[string]string

func (w contentMap) apply(ops []write) {
	for _, o := range ops {
		switch {
		case o.upper != nil:
			maps.DeleteFunc(w, func(k, _ string) bool { return k >= string(o.key) && k < string(o.upper) })
		case o.value == nil:
			delete(w, string(o.key))
		default:
			w[string(o.key)] = string(o.value)
		}
	}
}

// write is one operation of a batch or SSTable. If upper is set, it deletes [key, upper). Otherwise
// it sets key to value, or deletes key if value is nil.
type write struct{ key, value, upper []byte }

// event is one commit or ingestion. The model keeps a list of the events that have happened since
// its last durable state.
type event struct {
	ops    []write
	ingest bool
}

// model tracks an engine's visible state, and the states that are possible after a crash. Every
// ingestion survives a crash. So does some prefix of the commits, whose length is at least
// minDurable.
type model struct {
	visible    contentMap
	durable    contentMap
	events     []event
	minDurable int // number of commits at the start of `events` that are certain to survive a crash
}

func (m *model) after(k int) contentMap {
	w := maps.Clone(m.durable)
	for _, e := range m.events {
		if e.ingest {
			w.apply(e.ops)
		} else if k > 0 {
			w.apply(e.ops)
			k--
		}
	}
	return w
}

func (m *model) commits() (n int) {
	for _, e := range m.events {
		if !e.ingest {
			n++
		}
	}
	return n
}

func (m *model) markDurable() {
	m.durable, m.events, m.minDurable = maps.Clone(m.visible), nil, 0
}
