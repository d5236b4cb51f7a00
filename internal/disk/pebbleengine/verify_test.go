package pebbleengine

import (
	"fmt"
	"math/rand/v2"
	"os"
	"path/filepath"
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/disk/engine"
)

// oneTable returns a store with one SSTable of about the given size, whose keys have old versions.
func oneTable(tb testing.TB, bytes int) (e engine.Engine, f engine.File, path string) {
	dir, random := tb.TempDir(), rand.NewChaCha8([32]byte{})
	e, err := Open(dir, Options{Repair: true})
	if err != nil {
		tb.Fatal(err)
	}
	tb.Cleanup(func() { _ = e.Close() })
	if err = e.StageSST("table", func(w engine.SSTWriter) (err error) {
		value := make([]byte, 200)
		for i := 0; i < bytes/len(value) && err == nil; i++ {
			_, _ = random.Read(value)
			err = w.Set(keys.AppendVersion(nil, fmt.Appendf(nil, "%08d", i/3), base.Timestamp(9-i%3)), value)
		}
		return err
	}); err == nil {
		err = e.Ingest(nil, nil, "table")
	}
	files, _ := e.Files()
	if err != nil || len(files) != 2 {
		tb.Fatal(files, err)
	}
	return e, files[1], filepath.Join(dir, fmt.Sprintf("%06d.sst", files[1].Number))
}

func TestVerifyFindsAFlippedBitAnywhere(t *testing.T) {
	e, f, path := oneTable(t, 20<<10)
	intact, err := os.ReadFile(path)
	if err != nil || e.Verify(f) != nil {
		t.Fatal(err, e.Verify(f))
	}
	for at := len(intact) - 1; at >= 0; at -= 1 + (len(intact)-at)/40 {
		intact[at] ^= 4
		if err := os.WriteFile(path, intact, 0o600); err != nil {
			t.Fatal(err)
		}
		if intact[at] ^= 4; fault.KindOf(e.Verify(f)) != fault.Corrupt {
			t.Errorf("offset %d of %d: %v", at, len(intact), e.Verify(f))
		}
	}
	if err := os.Remove(path); err != nil || fault.KindOf(e.Verify(f)) != fault.Corrupt {
		t.Errorf("a missing file: %v", e.Verify(f))
	}
	if err := e.Replace(f.Lower, f.Upper); err != nil || e.Verify(f) != nil {
		t.Errorf("after its replacement: %v, %v", err, e.Verify(f))
	}
}

// The scrubber's share of a core is its rate divided by the one that this benchmark reports.
func BenchmarkVerify(b *testing.B) {
	e, f, _ := oneTable(b, 4<<20)
	b.SetBytes(int64(f.Bytes))
	for b.Loop() {
		if err := e.Verify(f); err != nil {
			b.Fatal(err)
		}
	}
}
