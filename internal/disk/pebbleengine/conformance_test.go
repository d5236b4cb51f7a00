package pebbleengine_test

import (
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/almanacdb/almanac/internal/disk/engine/enginetest"
	"github.com/almanacdb/almanac/internal/disk/pebbleengine"
	"github.com/almanacdb/almanac/internal/test/memengine"
)

func TestConformance(t *testing.T) {
	t.Parallel()
	t.Run("mem", func(t *testing.T) {
		enginetest.Run(t, func(_ testing.TB, wal bool) *enginetest.Subject {
			return mem(memengine.New(memengine.Options{WAL: wal}))
		})
	})
	t.Run("pebble", func(t *testing.T) {
		enginetest.Run(t, func(t testing.TB, wal bool) *enginetest.Subject {
			return pebble(t, vfs.NewCrashableMem(), wal)
		})
	})
}

func mem(m *memengine.Engine) *enginetest.Subject {
	return &enginetest.Subject{Engine: m, Crash: func() *enginetest.Subject { return mem(m.Crash(nil)) }}
}

func pebble(t testing.TB, fs *vfs.MemFS, wal bool) *enginetest.Subject {
	e, err := pebbleengine.Open("db", pebbleengine.Options{WAL: wal, FS: fs, FlushAge: 1 << 40})
	if err != nil {
		t.Fatal(err)
	}
	return &enginetest.Subject{Engine: e, Crash: func() *enginetest.Subject {
		clone := fs.CrashClone(vfs.CrashCloneCfg{})
		if err := e.Close(); err != nil {
			t.Fatal(err)
		}
		return pebble(t, clone, wal)
	}}
}
