package pebbleengine

import (
	"testing"

	"github.com/almanacdb/almanac/internal/disk/engine"
)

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
