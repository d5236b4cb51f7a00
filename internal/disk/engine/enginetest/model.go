package enginetest

import "maps"

// contentMap is what a naive engine would hold.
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

// write is a write of a batch or a file. If upper is set, it deletes [key, upper). Otherwise, if
// value is nil, it deletes key.
type write struct{ key, value, upper []byte }

// event is a commit or an ingest that may not be durable yet.
type event struct {
	ops    []write
	ingest bool
}

// model has the visible state and the states that a crash may leave. A crash keeps every ingest
// and the first k commits, for some k >= sure.
type model struct {
	visible    contentMap
	durable    contentMap
	events     []event
	minDurable int // commits among events that are durable for sure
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
