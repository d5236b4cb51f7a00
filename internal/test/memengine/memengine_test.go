package memengine

import (
	"errors"
	"fmt"
	"testing"

	"github.com/almanacdb/almanac/internal/disk/engine"
)

func TestCrashWithWAL(t *testing.T) {
	for survive := 0; survive <= 2; survive++ {
		m := New(Options{WAL: true})
		mustSet(t, m, true, "a", "1")
		mustSet(t, m, false, "b", "1")
		mustSet(t, m, false, "c", "1")
		m = m.Crash(func(n int) int {
			if n != 2 {
				t.Fatalf("%d commits unsynced, want 2", n)
			}
			return survive
		})
		wantGet(t, m, "a", "1")
		for i, k := range []string{"b", "c"} {
			want := ""
			if i < survive {
				want = "1"
			}
			wantGet(t, m, k, want)
		}
	}
}

func TestSyncCoversOlderCommits(t *testing.T) {
	m := New(Options{WAL: true})
	mustSet(t, m, false, "a", "1")
	mustSet(t, m, true, "b", "1")
	m = m.Crash(nil)
	wantGet(t, m, "a", "1")
	wantGet(t, m, "b", "1")
}

func TestFailedSyncIsPermanent(t *testing.T) {
	broken := false
	ioErr := errors.New("input/output error")
	m := New(Options{WAL: true, Fail: func(op Op) error {
		if broken && op == OpSync {
			return ioErr
		}
		return nil
	}})
	mustSet(t, m, true, "a", "1")
	broken = true
	b := m.NewBatch(false)
	b.Set([]byte("a"), []byte("2"))
	if err := b.Commit(true); err != ioErr {
		t.Fatalf("commit: %v", err)
	}
	broken = false
	b = m.NewBatch(false)
	b.Set([]byte("z"), []byte("2"))
	if err := b.Commit(true); err != ioErr {
		t.Fatalf("commit after a failed sync: %v", err)
	}
	wantGet(t, m.CrashClone(nil), "a", "1")
	wantGet(t, m.CrashClone(func(n int) int { return n }), "a", "2")
}

// An ingestion that overlaps no unflushed writes becomes durable before older commits to other
// keys. Otherwise it flushes them first.
func TestIngestAheadOfOlderWrites(t *testing.T) {
	for _, overlap := range []bool{false, true} {
		m := New(Options{})
		key := "a"
		if overlap {
			key = "n"
		}
		mustSet(t, m, false, key, "old")
		w := m.NewSST()
		w.DeleteRange([]byte("m"), []byte("p"))
		w.Set([]byte("o"), []byte("new"))
		f, err := w.Finish()
		if err != nil {
			t.Fatal(err)
		}
		if err := m.Stage("s", f); err != nil {
			t.Fatal(err)
		}
		if err := m.Ingest(nil, nil, "s"); err != nil {
			t.Fatal(err)
		}
		want := "old"
		if overlap {
			want = ""
		}
		wantGet(t, m, key, want)
		m = m.Crash(nil)
		wantGet(t, m, key, "")
		wantGet(t, m, "o", "new")
	}
}

func BenchmarkApply(b *testing.B) {
	m := New(Options{})
	key := make([]byte, 0, 32)
	for i := 0; b.Loop(); i++ {
		batch := m.NewBatch(true)
		for j := range 10 {
			key = fmt.Appendf(key[:0], "key%07d", (i*7919+j*104729)%100000)
			batch.Get(key)
			batch.Set(key, key)
		}
		it, _ := batch.NewIter(key, nil)
		it.First()
		it.Close()
		batch.Commit(false)
		if i%1000 == 0 {
			m.Flush()
		}
	}
}

// An iterator over a batch sees the contents at the time of its creation, regardless of later
// writes to the batch or the engine.
func TestBatchIteratorIgnoresLaterWrites(t *testing.T) {
	m := New(Options{})
	b := m.NewBatch(true)
	set := func(b engine.Batch, k string) {
		t.Helper()
		if err := b.Set([]byte(k), []byte("1")); err != nil {
			t.Fatal(err)
		}
	}
	begin := func() func(want string) {
		t.Helper()
		it, err := b.NewIter([]byte("a"), nil)
		if err != nil {
			t.Fatal(err)
		}
		return func(want string) {
			t.Helper()
			var keys string
			for ok := it.First(); ok; ok = it.Next() {
				keys += string(it.Key())
			}
			if keys != want {
				t.Errorf("it shows %q, want %q", keys, want)
			}
			if err := it.Close(); err != nil {
				t.Error(err)
			}
		}
	}
	set(b, "a")
	first := begin()
	set(b, "b")
	second, third := begin(), begin()
	third("ab")
	set(b, "c")
	begin()("abc")
	last := begin()
	if err := b.Commit(false); err != nil {
		t.Fatal(err)
	}
	mustSet(t, m, false, "d", "1")
	first("a")
	second("ab")
	last("abc")
}

func mustSet(t *testing.T, e engine.Engine, sync bool, kv ...string) {
	t.Helper()
	b := e.NewBatch(false)
	for i := 0; i < len(kv); i += 2 {
		if err := b.Set([]byte(kv[i]), []byte(kv[i+1])); err != nil {
			t.Fatal(err)
		}
	}
	if err := b.Commit(sync); err != nil {
		t.Fatal(err)
	}
}

func wantGet(t *testing.T, e engine.Engine, key, want string) {
	t.Helper()
	v, ok, err := e.Get([]byte(key))
	if err != nil || ok != (want != "") || string(v) != want {
		t.Fatalf("get %q: %q, %v, %v; want %q", key, v, ok, err, want)
	}
}
