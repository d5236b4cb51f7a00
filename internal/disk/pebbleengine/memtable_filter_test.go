package pebbleengine

import (
	"bytes"
	"fmt"
	"math/rand/v2"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// A batch reads the newest version of a key, including its own writes, whether that version is in a
// memtable, is being flushed or is in an SSTable.
func TestBatchReadsNewestVersionDuringFlushes(t *testing.T) {
	tier.ReplayOnFailure(t)
	for seed := range uint64(tier.Size(t, 6, 30)) {
		t.Run(fmt.Sprint(seed), func(t *testing.T) { readAmidFlushes(t, rand.New(rand.NewPCG(seed, 0))) })
	}
}

func readAmidFlushes(t *testing.T, r *rand.Rand) {
	e, err := Open("db", Options{FS: vfs.NewMem(), FlushAge: time.Hour, MemtableBytes: 64 << 10})
	if err != nil {
		t.Fatal(err)
	}
	p := e.(*Pebble)
	defer p.Close()
	newest := make(map[int]base.Timestamp) // of each key; 0: there is none
	key := func(i int) []byte { return fmt.Appendf(nil, "k%03d", i) }
	avoided := 0
	for at := base.Timestamp(1); at < 3000; {
		b := p.NewBatch(true).(*pebbleBatch)
		if r.IntN(3) == 0 {
			p.startFlush() // while the batch is open
		}
		for range r.IntN(20) {
			i, version := r.IntN(300), at
			at++
			switch r.IntN(10) {
			case 0:
				if newest[i] != 0 {
					must(t, b.Delete(keys.AppendVersion(nil, key(i), newest[i])))
					newest[i] = 0
				}
			case 1:
				if r.IntN(20) == 0 {
					must(t,
						b.DeleteRange(keys.FamilySpan(keys.FamilyVersion, base.Span{Start: key(i), End: key(i + 20)})))
					for j := i; j < i+20; j++ {
						newest[j] = 0
					}
				}
			case 2, 3, 4:
				if newest[i] == 0 {
					must(t, b.Set(keys.AppendVersion(nil, key(i), version), key(i)))
					newest[i] = version
				}
			default:
				lower := keys.AppendVersion(nil, key(i), base.MaxTimestamp)
				upper := bytes.Clone(lower[:keys.Split(lower)])
				upper[len(upper)-1]++
				if b.filter.onlyFlushed(lower) {
					avoided++
				}
				it, err := b.NewIter(lower, upper)
				must(t, err)
				var found base.Timestamp
				if it.SeekPrefixGE(lower) {
					found, err = keys.VersionTimestamp(it.Key()[len(upper):])
					must(t, err)
				}
				must(t, it.Close())
				if found != newest[i] {
					t.Fatalf("key %d has version %d, and the batch reads %d", i, newest[i], found)
				}
				if newest[i] != 0 {
					v, ok, err := b.Get(keys.AppendVersion(nil, key(i), newest[i]))
					if err != nil || !ok || !bytes.Equal(v, key(i)) {
						t.Fatalf("key %d: got %q, %v, %v", i, v, ok, err)
					}
				}
			}
		}
		must(t, b.Commit(false))
	}
	if avoided == 0 {
		t.Error("the sieve ruled out no memtable")
	}
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
