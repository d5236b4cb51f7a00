package journal

import (
	"bytes"
	"errors"
	"fmt"
	"maps"
	"math/rand/v2"
	"path"
	"slices"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"
	"github.com/cockroachdb/pebble/v2/vfs/errorfs"
	"pgregory.net/rapid"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/disk/engine"
	"github.com/almanacdb/almanac/internal/test/faultfs"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/property"
)

// failer is a test, or a run of a random one.
type failer interface {
	Helper()
	Fatal(...any)
	Fatalf(string, ...any)
}

func openTestJournal(t failer, fs vfs.FS, o Options) *Journal {
	t.Helper()
	o.FS = fs
	if mem, ok := fs.(*vfs.MemFS); ok {
		o.FS = faultfs.Cloneable(mem)
	}
	j, err := Open("log", o)
	if err != nil {
		t.Fatal(err)
	}
	return j.(*Journal)
}

func contents(t failer, e engine.KV) map[string]string {
	t.Helper()
	got := map[string]string{}
	if err := e.Scan(nil, nil, func(k, v []byte) error { got[string(k)] = string(v); return nil }); err != nil {
		t.Fatal(err)
	}
	return got
}

// brief describes contents by keys and lengths.
func brief(contents ...map[string]string) string {
	var b strings.Builder
	for _, c := range contents {
		b.WriteString("\n")
		for _, k := range slices.Sorted(maps.Keys(c)) {
			fmt.Fprintf(&b, " %s:%d", k, len(c[k]))
		}
	}
	return b.String()
}

func journalBytes(t failer, fs vfs.FS) (total int64) {
	t.Helper()
	names, err := fs.List("log")
	if err != nil {
		t.Fatal(err)
	}
	for _, name := range names {
		info, err := fs.Stat(path.Join("log", name))
		if err != nil {
			t.Fatal(err)
		}
		total += info.Size()
	}
	return total
}

// TestJournalModel compares a journal with a map across process kills, compactions, and power
// losses that preserve any part of the unsynced data. After a power loss, the journal must hold a
// prefix of the commits that includes all synced ones.
func TestJournalModel(t *testing.T) {
	t.Parallel()
	property.Check(t, func(rt *rapid.T) {
		o := Options{SegmentBytes: int64(rapid.SampledFrom([]int{1, 200, 4000, 1 << 20}).Draw(rt, "part"))}
		fs := vfs.NewCrashableMem()
		j := openTestJournal(rt, fs, o)
		states := []map[string]string{{}} // after the last synced commit, and after each later one
		key := rapid.Custom(func(t *rapid.T) string {
			return fmt.Sprintf("%02d", rapid.IntRange(0, 30).Draw(t, "key"))
		})
		now := func() map[string]string { return states[len(states)-1] }
		rt.Repeat(map[string]func(*rapid.T){
			"commit": func(rt *rapid.T) {
				b, next := j.NewBatch(false), maps.Clone(now())
				for range rapid.IntRange(0, 5).Draw(rt, "writes") {
					k := key.Draw(rt, "k")
					var err error
					switch rapid.IntRange(0, 4).Draw(rt, "write") {
					case 0:
						delete(next, k)
						err = b.Delete([]byte(k))
					case 1:
						upper := key.Draw(rt, "upper")
						maps.DeleteFunc(next, func(x, _ string) bool { return k <= x && x < upper })
						err = b.DeleteRange([]byte(k), []byte(upper))
					default:
						next[k] = strings.Repeat(rapid.StringN(1, 1, 4).Draw(rt, "v"),
							rapid.SampledFrom([]int{0, 1, 300, 5000}).Draw(rt, "n"))
						err = b.Set([]byte(k), []byte(next[k]))
					}
					if err != nil {
						rt.Fatal(err)
					}
				}
				sync := rapid.Bool().Draw(rt, "sync")
				if err := b.Commit(sync); err != nil {
					rt.Fatal(err)
				}
				if states = append(states, next); sync {
					states = states[len(states)-1:]
				}
			},
			"read": func(rt *rapid.T) {
				k := key.Draw(rt, "k")
				v, ok, err := j.Get([]byte(k))
				if want, has := now()[k]; err != nil || ok != has || string(v) != want {
					rt.Fatalf("%s has %d bytes, %v, %v; want %d, %v", k, len(v), ok, err, len(want), has)
				}
			},
			"scan": func(rt *rapid.T) { // it shows one moment, whatever is written meanwhile
				want, next, got := now(), maps.Clone(now()), map[string]string{}
				err := j.Scan(nil, nil, func(k, v []byte) error {
					got[string(k)] = string(v)
					if len(got)%4 == 1 {
						write(rt, j, true, func(b engine.Batch) error {
							return b.DeleteRange([]byte("10"), []byte("25"))
						})
						write(rt, j, true, func(b engine.Batch) error {
							return b.Set([]byte("11"), make([]byte, 3000))
						})
						maps.DeleteFunc(next, func(x, _ string) bool { return "10" <= x && x < "25" })
						next["11"] = string(make([]byte, 3000))
						states = []map[string]string{next}
					}
					return nil
				})
				if err != nil || !maps.Equal(got, want) {
					rt.Fatalf("a scan has, and should have: %s, %v", brief(got, want), err)
				}
			},
			"restart": func(rt *rapid.T) {
				if rapid.Bool().Draw(rt, "killed") { // nobody closes the journal, and the machine goes on
					fs = fs.CrashClone(vfs.CrashCloneCfg{UnsyncedDataPercent: 100, RNG: rand.New(rand.NewPCG(1, 1))})
				} else {
					states = states[len(states)-1:]
				}
				if err := j.Close(); err != nil {
					rt.Fatal(err)
				}
				j = openTestJournal(rt, fs, o)
				if got := contents(rt, j); !maps.Equal(got, now()) {
					rt.Fatalf("after a restart: %s", brief(got, now()))
				}
				states = states[len(states)-1:] // it was made durable
			},
			"power cut": func(rt *rapid.T) {
				clone := fs.CrashClone(vfs.CrashCloneCfg{
					UnsyncedDataPercent: rapid.SampledFrom([]int{0, 20, 80}).Draw(rt, "kept"),
					RNG:                 rand.New(rand.NewPCG(rapid.Uint64().Draw(rt, "seed"), 0)),
				})
				if err := j.Close(); err != nil {
					rt.Fatal(err)
				}
				fs = clone
				j = openTestJournal(rt, fs, o)
				got := contents(rt, j)
				for _, s := range states {
					if maps.Equal(got, s) {
						states = []map[string]string{s}
						return
					}
				}
				rt.Fatalf("after a power cut: %s; want one of %s", brief(got), brief(states...))
			},
			"": func(rt *rapid.T) {
				if got := contents(rt, j); !maps.Equal(got, now()) {
					rt.Fatalf("got and want: %s", brief(got, now()))
				}
			},
		})
		if err := j.Close(); err != nil {
			rt.Fatal(err)
		}
	})
}

func write(t failer, j engine.KV, sync bool, do func(b engine.Batch) error) {
	t.Helper()
	b := j.NewBatch(false)
	if err := errors.Join(do(b), b.Commit(sync)); err != nil {
		t.Fatal(err)
	}
}

// A large commit is written to the file in several writes.
func TestJournalLargeCommit(t *testing.T) {
	fs := vfs.NewCrashableMem()
	j := openTestJournal(t, fs, Options{})
	var want [][]byte
	for i, n := range []int{maxWriteBytes - 50, maxWriteBytes, 3*maxWriteBytes + 1, 1} {
		want = append(want, bytes.Repeat([]byte{byte(i + 1), 7}, n/2+1))
		b := j.NewBatch(false)
		if err := errors.Join(b.Set([]byte{byte(i)}, want[i]), b.Commit(true)); err != nil {
			t.Fatal(err)
		}
	}
	again := openTestJournal(t, fs.CrashClone(vfs.CrashCloneCfg{}), Options{})
	defer func() { _ = errors.Join(j.Close(), again.Close()) }()
	for i := range want {
		if v, ok, err := again.Get([]byte{byte(i)}); err != nil || !ok || !bytes.Equal(v, want[i]) {
			t.Errorf("commit %d of %d bytes came back with %d, %v", i, len(want[i]), len(v), err)
		}
	}
}

// The segments take little more space than the live data, and a long-lived record pins none of
// them.
func TestJournalReclaimsSegments(t *testing.T) {
	fs := vfs.NewMem()
	j := openTestJournal(t, fs, Options{SegmentBytes: 64 << 10})
	write(t, j, true, func(b engine.Batch) error { return b.Set([]byte("a"), []byte("old")) })
	key := func(i int) []byte { return fmt.Appendf(nil, "e%09d", i) }
	value, keep := make([]byte, 1000), 100
	for i := range 5000 {
		write(t, j, i%10 == 0, func(b engine.Batch) error {
			return errors.Join(b.Set(key(i), value), b.DeleteRange(key(0), key(i-keep)))
		})
	}
	if err := j.Close(); err != nil {
		t.Fatal(err)
	}
	j = openTestJournal(t, fs, Options{SegmentBytes: 64 << 10}) // tidies what Close left
	compact := func() bool {
		j.mu.Lock()
		defer j.mu.Unlock()
		return j.needsCompaction()
	}
	poll.True(t, "the journal to free its excess space", func() bool { return !compact() })
	if v, ok, err := j.Get([]byte("a")); string(v) != "old" || !ok || err != nil {
		t.Errorf("the old record is %q, %v, %v", v, ok, err)
	}
	if err := j.Close(); err != nil { // the last part that went has given its file back
		t.Fatal(err)
	}
	for range len(j.spares) - 1 { // Their limit has a test of its own.
		if err := fs.Remove(<-j.spares); err != nil {
			t.Fatal(err)
		}
	}
	live := int64(keep * len(value))
	if size := journalBytes(t, fs); size > 2*live+(slackSegments+3)*(64<<10) {
		t.Errorf("%d bytes on disk for %d", size, live)
	}
}

// A changed byte on disk is either reported as corruption, or loses only commits that no later
// frame records as durable.
func TestJournalDetectsCorruption(t *testing.T) {
	fs := vfs.NewMem()
	o := Options{SegmentBytes: 500}
	j := openTestJournal(t, fs, o)
	want := map[string]string{}
	for i := range 20 {
		k, v := fmt.Sprint("k", i), strings.Repeat("v", 50)
		write(t, j, true, func(b engine.Batch) error { return b.Set([]byte(k), []byte(v)) })
		want[k] = v
	}
	if err := j.Close(); err != nil {
		t.Fatal(err)
	}
	names, err := fs.List("log")
	if err != nil {
		t.Fatal(err)
	}
	slices.Sort(names)
	found := 0
	for _, name := range names {
		file, err := fs.UnsafeGetFileDataBuffer(path.Join("log", name))
		if err != nil {
			t.Fatal(err)
		}
		for i := range file {
			damaged := vfs.NewMem()
			for _, n := range names {
				b, err := fs.UnsafeGetFileDataBuffer(path.Join("log", n))
				if err != nil {
					t.Fatal(err)
				}
				if b = bytes.Clone(b); n == name {
					b[i] ^= 0x10
				}
				putFile(t, damaged, n, b)
			}
			j, err := Open("log", Options{SegmentBytes: o.SegmentBytes, FS: damaged})
			if err != nil {
				if f := fault.As(err); f.Kind != fault.Corrupt || !strings.Contains(f.Error(), "log/") {
					t.Fatalf("byte %d of %s: %v", i, name, err)
				}
				found++
				continue
			}
			if got := contents(t, j); !maps.Equal(got, want) {
				t.Fatalf("byte %d of %s: %s", i, name, brief(got))
			}
			j.Close()
		}
	}
	if found < 1000 {
		t.Errorf("only %d bytes matter", found)
	}
	// So is a file that is missing.
	for _, name := range names {
		damaged := vfs.NewMem()
		for _, n := range names {
			if n != name {
				b, err := fs.UnsafeGetFileDataBuffer(path.Join("log", n))
				if err != nil {
					t.Fatal(err)
				}
				putFile(t, damaged, n, b)
			}
		}
		if j, err := Open("log", Options{SegmentBytes: o.SegmentBytes, FS: damaged}); err == nil {
			if got := contents(t, j); !maps.Equal(got, want) {
				t.Errorf("without %s: %s", name, brief(got))
			}
			j.Close()
		} else if fault.KindOf(err) != fault.Corrupt {
			t.Errorf("without %s: %v", name, err)
		}
	}
}

func putFile(t failer, fs *vfs.MemFS, name string, b []byte) {
	t.Helper()
	err := fs.MkdirAll("log", 0o755)
	if err != nil {
		t.Fatal(err)
	}
	f, err := fs.Create(path.Join("log", name), vfs.WriteCategoryUnspecified)
	if err != nil {
		t.Fatal(err)
	}
	if _, err := f.Write(bytes.Clone(b)); err != nil {
		t.Fatal(err)
	}
	f.Close()
}

// After a failed write or sync, the state on disk is unknown, so all later writes must fail (S6).
func TestJournalWriteFailureIsPermanent(t *testing.T) {
	for _, kind := range []errorfs.OpKind{errorfs.OpFileWrite, errorfs.OpFileSyncData} {
		var broken atomic.Bool
		var fatal atomic.Int32
		fs := faultfs.Wrap(vfs.NewMem(), func(op errorfs.Op) error {
			if broken.Load() && op.Kind == kind {
				return syscall.EIO
			}
			return nil
		})
		j := openTestJournal(t, fs, Options{Fatal: func(error) { fatal.Add(1) }})
		set := func(sync bool) error {
			b := j.NewBatch(false)
			return errors.Join(b.Set([]byte("k"), nil), b.Commit(sync))
		}
		if err := set(true); err != nil {
			t.Fatal(err)
		}
		broken.Store(true)
		if err := set(true); !errors.Is(err, syscall.EIO) || !strings.Contains(err.Error(), "log/") {
			t.Errorf("%v: %v", kind, err)
		}
		broken.Store(false)
		for _, sync := range []bool{false, true} {
			if err := set(sync); !errors.Is(err, syscall.EIO) {
				t.Errorf("%v, and later: %v", kind, err)
			}
		}
		if n := fatal.Load(); n != 1 {
			t.Errorf("%v: reported %d times", kind, n)
		}
		j.Close()
	}
}
