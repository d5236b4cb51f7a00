package pebbleengine

import (
	"fmt"
	"math/rand/v2"
	"reflect"
	"testing"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/disk/engine"
	"github.com/almanacdb/almanac/internal/statemachine/feed"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// Versions are written and deleted in many files, which are partly compacted. The engine has a
// version cache, as in a node.
func TestTimestampFilterSkipsOnlyOtherVersions(t *testing.T) {
	const last = 6000
	e := engine.WithVersionCache(mustOpen(t, Options{FS: vfs.NewMem()}), 1<<20)
	random := rand.New(rand.NewPCG(1, 2))
	name := func(i int) []byte { return keys.User(base.DefaultKeyspace, fmt.Appendf(nil, "%04d", i)) }
	var written [][]byte
	value := append([]byte{0, 0, 2}, make([]byte, 300)...) // an encoded second version
	for at := base.Timestamp(1); at <= last; at++ {
		b := e.NewBatch(false)
		written = append(written, keys.AppendVersion(nil, name(int(at)/4+random.IntN(50)), at))
		must(t, b.Set(written[at-1], value))
		if at%5 == 0 {
			must(t, b.Delete(written[random.IntN(len(written))]))
		}
		must(t, b.Commit(false))
		if b.Close(); at%700 == 0 {
			must(t, e.Flush())
		}
		if at == last/2 {
			must(t, e.Compact(keys.FamilySpan(keys.FamilyVersion, keys.KeyspaceSpan(base.DefaultKeyspace))))
		}
	}
	for range 300 {
		span := base.Span{Start: name(random.IntN(500)), End: name(500 + random.IntN(1500))}
		from := feed.Position{At: base.Timestamp(1 + random.IntN(last)), Key: name(random.IntN(1500))}
		end := feed.Position{At: from.At + base.Timestamp(random.IntN(400)), Key: name(random.IntN(1500))}
		maxBytes := 1 << random.IntN(18)
		got, err := feed.Scan(e, span, from, end, maxBytes)
		must(t, err)
		want, err := feed.Scan(struct{ storage.Reader }{e}, span, from, end, maxBytes)
		if must(t, err); !reflect.DeepEqual(got, want) {
			t.Fatalf("from %v to %v:\ngot  %v\nwant %v", from, end, got, want)
		}
		withPrev := random.IntN(2) == 0
		changes, _, err := feed.Read(e, got, withPrev, maxBytes)
		must(t, err)
		byPointReads, _, err := feed.Read(e, feed.Page{Versions: got.Versions}, withPrev, maxBytes)
		if must(t, err); !reflect.DeepEqual(changes, byPointReads) {
			t.Fatalf("from %v to %v:\ngot  %v\nwant %v", from, end, changes, byPointReads)
		}
	}
	it, err := e.NewVersionIter(nil, nil, 1000, 1010)
	must(t, err)
	visited := 0
	for ok := it.First(); ok; ok = it.Next() {
		visited++
	}
	if must(t, it.Close()); visited > last/5 {
		t.Errorf("the iterator visited %d of %d versions", visited, last)
	}
}
