package enginetest

import (
	"encoding/binary"
	"fmt"
	"maps"
	"slices"

	"pgregory.net/rapid"

	"github.com/almanacdb/almanac/internal/disk/engine"
)

type machine struct {
	*model
	s     *Subject
	wal   bool
	value uint64
	snaps []snap
}

type snap struct {
	engine.Snapshot
	w contentMap
}

func (m *machine) nextValue() []byte {
	m.value++
	return binary.AppendUvarint(nil, m.value*m.value) // squaring varies the encoded length
}

// batch builds a random batch, and checks what reads from the batch return as it grows. It then
// commits or discards the batch.
func (m *machine) batch(t *rapid.T) {
	indexed := rapid.Bool().Draw(t, "indexed")
	b := m.s.NewBatch(indexed)
	var ops []write
	w := maps.Clone(m.visible)
	for range rapid.IntRange(0, 8).Draw(t, "writes") {
		var o write
		switch rapid.IntRange(0, 6).Draw(t, "op") {
		case 0:
			o = write{key: genKey.Draw(t, "key")}
			must(t, b.Delete(o.key))
		case 1:
			o.key, o.upper = genSpan(t)
			must(t, b.DeleteRange(o.key, o.upper))
		case 2:
			if indexed {
				checkReader(t, b, w)
			}
			continue
		default:
			o = write{key: genKey.Draw(t, "key"), value: m.nextValue()}
			must(t, b.Set(o.key, o.value))
		}
		ops = append(ops, o)
		w.apply([]write{o})
	}
	if indexed {
		checkReader(t, b, w)
	}
	if rapid.IntRange(0, 5).Draw(t, "drop") == 0 {
		must(t, b.Close())
		return
	}
	sync := m.wal && rapid.Bool().Draw(t, "sync")
	must(t, b.Commit(sync))
	must(t, b.Close())
	m.visible = w
	m.events = append(m.events, event{ops: ops})
	if sync {
		m.markDurable()
	}
}

// ingest generates disjoint SSTables with range deletions and point writes, and ingests them in one
// call.
func (m *machine) ingest(t *rapid.T) {
	cuts := rapid.SliceOfNDistinct(rapid.IntRange(0, len(testKeys)-1), 2, 6,
		func(i int) int { return i }).Draw(t, "cuts")
	slices.Sort(cuts)
	var names []string
	e := event{ingest: true}
	for i := 0; i+1 < len(cuts); i += 2 {
		lower, upper := testKeys[cuts[i]], testKeys[cuts[i+1]]
		cover, values := rapid.Bool().Draw(t, "cover"), make([][]byte, cuts[i+1]-cuts[i])
		if cover {
			e.ops = append(e.ops, write{key: lower, upper: upper})
		}
		for j, k := range testKeys[cuts[i]:cuts[i+1]] {
			if rapid.Bool().Draw(t, "point") {
				values[j] = m.nextValue()
				e.ops = append(e.ops, write{key: k, value: values[j]})
			}
		}
		fill := func(w engine.SSTWriter) error {
			if cover {
				must(t, w.DeleteRange(lower, upper))
			}
			for j, v := range values {
				if v != nil {
					must(t, w.Set(testKeys[cuts[i]+j], v))
				}
			}
			return nil
		}
		name := fmt.Sprintf("f%d", i)
		if rapid.Bool().Draw(t, "to disk") {
			must(t, m.s.StageSST(name, fill))
		} else {
			w := m.s.NewSST()
			must(t, fill(w))
			f, err := w.Finish()
			must(t, err)
			must(t, m.s.Stage(name, f))
		}
		names = append(names, name)
	}
	if rapid.IntRange(0, 5).Draw(t, "unstage") == 0 {
		m.s.Unstage(names...)
		if m.s.Ingest(nil, nil, names...) == nil {
			t.Fatal("ingested files that are not staged")
		}
		return
	}
	must(t, m.s.Ingest(nil, nil, names...))
	m.visible.apply(e.ops)
	m.events = append(m.events, e)
	// If the ingested files overwrite or delete a key that an earlier commit wrote, that commit
	// must now be durable. So must all commits before it.
	n := 0
	for _, old := range m.events[:len(m.events)-1] {
		if old.ingest {
			continue
		}
		n++
		for _, o := range old.ops {
			if o.upper == nil && touches(e.ops, string(o.key)) {
				m.minDurable = max(m.minDurable, n)
			}
		}
	}
}

func touches(ops []write, key string) bool {
	for _, o := range ops {
		if string(o.key) == key || o.upper != nil && key >= string(o.key) && key < string(o.upper) {
			return true
		}
	}
	return false
}

func (m *machine) flush(t *rapid.T) {
	must(t, m.s.Flush())
	m.markDurable()
}

// crash simulates a power loss, and checks that the surviving data is a state that the model
// allows.
func (m *machine) crash(t *rapid.T) {
	m.dropSnaps(t)
	was := map[string]string{}
	for _, k := range testKeys {
		v, ok, err := m.s.DurableGet(k)
		must(t, err)
		if ok {
			was[string(k)] = string(v)
		}
	}
	m.s = m.s.Crash()
	got := contents(t, m.s)
	if !maps.Equal(got, was) {
		t.Fatalf("DurableGet reported\n%x\nbut the crash left\n%x", was, got)
	}
	for k := m.minDurable; k <= m.commits(); k++ {
		if w := m.after(k); maps.Equal(got, w) {
			m.visible = w
			m.markDurable()
			return
		}
	}
	t.Fatalf("after the crash: %x\nwhich is not the result of any prefix of the commits that follow the durable "+
		"state: %x", got, m.after(m.minDurable))
}

func (m *machine) dropSnaps(t *rapid.T) {
	for _, s := range m.snaps {
		checkReader(t, s, s.w)
		must(t, s.Close())
	}
	m.snaps = nil
}
