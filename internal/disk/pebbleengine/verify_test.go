package pebbleengine

import (
	"bytes"
	"errors"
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
func oneTable(tb testing.TB, size int) (e engine.Engine, f engine.File, path string) {
	dir, random := tb.TempDir(), rand.NewChaCha8([32]byte{})
	e, err := Open(dir, Options{Repair: true})
	if err != nil {
		tb.Fatal(err)
	}
	tb.Cleanup(func() { _ = e.Close() })
	if err = e.StageSST("table", func(w engine.SSTWriter) (err error) {
		value := make([]byte, 200)
		for i := 0; i < size/len(value) && err == nil; i++ {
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

// The blocks on both sides of a keyspace are corrupt, and so is the first one of a topic.
func TestCorruptBlocksCostOnlyTheirOwners(t *testing.T) {
	dir, random := t.TempDir(), rand.NewChaCha8([32]byte{})
	e, err := Open(dir, Options{})
	if err != nil {
		t.Fatal(err)
	}
	b, values := e.NewBatch(false), make([][]byte, 10)
	for i := range values { // keyspaces 3 to 5 get three blocks each
		key := keys.AppendVersion(nil, keys.User(base.KeyspaceID(3+i/3), []byte{'k', byte('0' + i)}), 1)
		if i == 9 {
			key = keys.AppendPrefix(nil, keys.FamilyTimeline, keys.Partition(base.PartitionID{Topic: 1}))
		}
		values[i] = make([]byte, 20_000)
		_, _ = random.Read(values[i])
		err = errors.Join(err, b.Set(key, values[i]))
	}
	if err = errors.Join(err, b.Commit(false), e.Flush(), e.Close()); err != nil {
		t.Fatal(err)
	}
	tables, _ := filepath.Glob(filepath.Join(dir, "*.sst"))
	for _, path := range tables {
		file, err := os.ReadFile(path)
		for _, i := range []int{2, 6, 9} {
			if at := bytes.Index(file, values[i][100:130]); at >= 0 {
				file[at] ^= 1
			}
		}
		if err = errors.Join(err, os.WriteFile(path, file, 0o600)); err != nil {
			t.Fatal(err)
		}
	}
	if e, err = Open(dir, Options{Repair: true}); err != nil {
		t.Fatal(err)
	}
	defer e.Close()
	for keyspace, intact := range map[base.KeyspaceID]bool{3: false, 4: true, 5: false} {
		var err error
		found := 0
		for _, f := range keys.SpanFamilies {
			lower, upper := keys.FamilySpan(f, keys.KeyspaceSpan(keyspace))
			err = errors.Join(err, e.Scan(lower, upper, func(_, _ []byte) error { found++; return nil }))
		}
		if intact && (err != nil || found != 3) || !intact && fault.KindOf(err) != fault.Corrupt {
			t.Errorf("keyspace %d has %d keys: %v", keyspace, found, err)
		}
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
