// Package enginetest is the conformance suite for implementations of engine.Engine. It runs random
// operations, including crashes, and compares the engine with a reference model, a sorted map.
// README.md explains how to add an engine.
package enginetest

import (
	"fmt"
	"maps"
	"testing"

	"pgregory.net/rapid"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/disk/engine"
	"github.com/almanacdb/almanac/internal/test/property"
)

// Subject is an engine under test.
type Subject struct {
	engine.Engine
	// Crash simulates a power loss. It returns a new engine, opened on the data that survived. The
	// suite does not use the old engine again.
	Crash func() *Subject
}

// Run runs the conformance suite. The callback `open` must return an empty engine. That engine must
// have a write-ahead log if `wal` is true.
func Run(t *testing.T, open func(t testing.TB, wal bool) *Subject) {
	for _, wal := range []bool{true, false} {
		open := func(t testing.TB) *Subject { return open(t, wal) }
		t.Run(fmt.Sprintf("random/wal=%v", wal), func(t *testing.T) { testRandom(t, wal, open) })
		t.Run(fmt.Sprintf("closed/wal=%v", wal), func(t *testing.T) { testClosed(t, open(t)) })
		t.Run(fmt.Sprintf("batch/wal=%v", wal), func(t *testing.T) { testBatchSeesLaterCommits(t, open(t)) })
	}
}

// testRandom compares an engine with the model under random batches, ingestions, snapshots,
// iterations, flushes and power losses.
func testRandom(t *testing.T, wal bool, open func(testing.TB) *Subject) {
	property.Check(t, func(rt *rapid.T) {
		m := &machine{model: &model{visible: contentMap{}, durable: contentMap{}}, s: open(t), wal: wal}
		rt.Repeat(map[string]func(*rapid.T){
			"batch":  m.batch,
			"batch2": m.batch,
			"ingest": m.ingest,
			"flush":  m.flush,
			"crash":  m.crash,
			"snapshot": func(*rapid.T) {
				if len(m.snaps) < 3 {
					m.snaps = append(m.snaps, snap{m.s.NewSnapshot(), maps.Clone(m.visible)})
				}
			},
			"check snapshots": func(rt *rapid.T) {
				for _, s := range m.snaps {
					checkReader(rt, s, s.w)
				}
			},
			"read": func(rt *rapid.T) { checkReader(rt, m.s, m.visible) },
		})
		m.dropSnaps(rt)
		m.crash(rt)
		must(rt, m.s.Close())
	})
}

// testClosed checks that a closed engine rejects all operations, and that Close is idempotent.
func testClosed(t *testing.T, e engine.Engine) {
	b := e.NewBatch(true)
	must(t, b.Set([]byte("a"), nil))
	must(t, b.Close())
	must(t, e.Close())
	must(t, e.Close())
	_, _, err1 := e.Get([]byte("a"))
	_, _, err2 := e.DurableGet([]byte("a"))
	_, err3 := e.NewIter(nil, nil)
	for _, err := range []error{err1, err2, err3, e.Flush(), e.Stage("a", nil), e.Ingest(nil, nil, "a")} {
		// Stage may report Corrupt instead, because the empty file is not a valid SSTable.
		if k := fault.KindOf(err); k != fault.Stopped && k != fault.Corrupt {
			t.Errorf("%v", err)
		}
	}
}

// testBatchSeesLaterCommits checks that reads through an open batch see what other batches commit
// in the meantime. Iterator reuse must not hide those commits.
func testBatchSeesLaterCommits(t *testing.T, e engine.Engine) {
	b := e.NewBatch(true)
	wantKeys := func(want int) {
		t.Helper()
		it, err := b.NewIter([]byte("a"), []byte("z"))
		must(t, err)
		n := 0
		for ok := it.First(); ok; ok = it.Next() {
			n++
		}
		must(t, it.Close())
		if n != want {
			t.Fatalf("%d keys, want %d", n, want)
		}
	}
	for i := range 6 {
		k := fmt.Appendf(nil, "k%d", i)
		if i%2 == 0 {
			must(t, b.Set(k, k))
		} else {
			other := e.NewBatch(false)
			must(t, other.Set(k, k))
			must(t, other.Commit(false))
		}
		wantKeys(i + 1)
	}
	must(t, b.DeleteRange([]byte("k0"), []byte("k4")))
	wantKeys(2)
	must(t, b.Close())
	must(t, e.Close())
}

// failer is implemented by both testing.T and rapid.T.
type failer interface {
	Helper()
	Fatal(...any)
}

func must(t failer, err error) {
	if err != nil {
		t.Helper()
		t.Fatal(err)
	}
}
