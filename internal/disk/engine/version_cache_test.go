package engine

import (
	"bytes"
	"encoding/binary"
	"fmt"
	"maps"
	"strings"
	"sync"
	"testing"

	"pgregory.net/rapid"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
	"github.com/almanacdb/almanac/internal/test/property"
)

// headWorld is an engine with heads, with open batches and unfinished reads.
type headWorld struct {
	e       Engine
	at      base.Timestamp
	batches []*headWorldBatch
	reads   []headRead
	newest  map[string]string // what is known to be the newest version, by key; absent: perhaps none
}

// headWorldBatch sets versions of keys that no other open batch sets. Ranges work in the same
// way.
type headWorldBatch struct {
	b    Batch
	sets map[string]string
}

// headRead has a ticket and looks for the head later.
type headRead struct {
	key    string
	ticket storage.HeadTicket
	suffix []byte
	value  []byte
	found  bool
}

func headPrefix(key string) []byte {
	k := keys.AppendVersion(nil, []byte(key), 0)
	return k[:keys.Split(k)]
}

// oneShard returns keys that share a shard.
var oneShard = sync.OnceValue(func() (list []string) {
	h := &versionCache{}
	for i := 0; len(list) < 4; i++ {
		if key := fmt.Sprint(i); h.shard(headPrefix(key)) == &h.shards[0] {
			list = append(list, key)
		}
	}
	return list
})

// check compares the cached head of a key with the expected one.
func (w *headWorld) check(t *rapid.T, key string) storage.HeadTicket {
	suffix, value, ticket, ok := w.e.(storage.VersionCache).Head(headPrefix(key))
	if !ok {
		return ticket
	}
	want, set := w.newest[key]
	for _, b := range w.batches {
		if v, mine := b.sets[key]; mine {
			want, set = v, true
		}
	}
	if got := fmt.Sprintf("%x=%s", suffix, value); !set || got != want {
		t.Fatalf("the head of %q is said to be %s, and is %s", key, got, want)
	}
	return ticket
}

func (w *headWorld) step(t *rapid.T) {
	key := rapid.SampledFrom(oneShard()).Draw(t, "key")
	owner := -1
	for i, b := range w.batches {
		if _, ok := b.sets[key]; ok {
			owner = i
		}
	}
	pick := func() int { return rapid.IntRange(0, len(w.batches)-1).Draw(t, "batch") }
	switch what := rapid.IntRange(0, 9).Draw(t, "what"); {
	case what <= 2: // set
		if len(w.batches) == 0 || (owner < 0 && len(w.batches) < 2 && rapid.Bool().Draw(t, "open")) {
			w.batches = append(w.batches, &headWorldBatch{w.e.NewBatch(true), map[string]string{}})
		}
		if owner < 0 {
			owner = pick()
		}
		w.at++
		k, v := keys.AppendVersion(nil, []byte(key), w.at), fmt.Sprint(w.at)
		if rapid.IntRange(0, 2).Draw(t, "large") == 0 {
			v += strings.Repeat("x", 300) // too large to be kept, if there is little memory
		}
		view := storage.View(w.batches[owner].b)
		if cached, ok := view.(storage.ColdWriter); ok && rapid.IntRange(0, 3).Draw(t, "cold") == 0 {
			view = cached.Cold()
		}
		if err := view.Set(k, []byte(v)); err != nil {
			t.Fatal(err)
		}
		w.batches[owner].sets[key] = fmt.Sprintf("%x=%s", k[keys.Split(k):], v)
	case what <= 4 && len(w.batches) > 0: // commit, or drop
		i := pick()
		b := w.batches[i]
		w.batches = append(w.batches[:i:i], w.batches[i+1:]...)
		if rapid.IntRange(0, 3).Draw(t, "drop") == 0 {
			b.b.Close()
			return
		}
		if err := b.b.Commit(false); err != nil {
			t.Fatal(err)
		}
		maps.Copy(w.newest, b.sets)
	case what == 5 && len(w.batches) == 0: // a range is removed, or replaced by a snapshot
		b := w.e.NewBatch(false)
		lower := headPrefix(key)
		upper := append(bytes.Clone(lower[:len(lower)-1]), lower[len(lower)-1]+1)
		if rapid.Bool().Draw(t, "remove") {
			if err := b.DeleteRange(lower, upper); err != nil {
				t.Fatal(err)
			}
			if err := b.Commit(false); err != nil {
				t.Fatal(err)
			}
			delete(w.newest, key)
			return
		}
		b.Close()
		sst := w.e.NewSST()
		w.at++
		k := keys.AppendVersion(nil, []byte(key), w.at)
		if err := sst.DeleteRange(lower, upper); err != nil {
			t.Fatal(err)
		}
		if err := sst.Set(k, []byte("snapshot")); err != nil {
			t.Fatal(err)
		}
		file, err := sst.Finish()
		if err != nil {
			t.Fatal(err)
		}
		if err := w.e.Stage("s", file); err != nil {
			t.Fatal(err)
		}
		if err := w.e.Ingest(lower, upper, "s"); err != nil {
			t.Fatal(err)
		}
		w.newest[key] = fmt.Sprintf("%x=snapshot", k[keys.Split(k):])
	case what == 6: // a read begins
		w.reads = append(w.reads, headRead{key: key, ticket: w.check(t, key)})
	case what == 7 && len(w.reads) > 0: // and looks
		r := &w.reads[rapid.IntRange(0, len(w.reads)-1).Draw(t, "read")]
		prefix := headPrefix(r.key)
		it, err := w.e.NewIter(prefix, nil)
		if err != nil {
			t.Fatal(err)
		}
		if r.found = it.SeekPrefixGE(prefix) && bytes.HasPrefix(it.Key(), prefix); r.found {
			v, err := it.Value()
			if err != nil {
				t.Fatal(err)
			}
			r.suffix, r.value = bytes.Clone(it.Key()[len(prefix):]), bytes.Clone(v)
		}
		it.Close()
	case what == 8 && len(w.reads) > 0: // and tells what it found
		i := rapid.IntRange(0, len(w.reads)-1).Draw(t, "read")
		if r := w.reads[i]; r.found {
			w.e.(storage.VersionCache).Learn(r.ticket, headPrefix(r.key), r.suffix, r.value)
		}
		w.reads = append(w.reads[:i:i], w.reads[i+1:]...)
	case what == 9: // older versions are collected
		b, prefix := w.e.NewBatch(false), headPrefix(key)
		it, err := w.e.NewIter(prefix, nil)
		if err != nil {
			t.Fatal(err)
		}
		for ok := it.SeekPrefixGE(prefix) && it.Next(); ok && bytes.HasPrefix(it.Key(), prefix); ok = it.Next() {
			if err := b.Delete(it.Key()); err != nil {
				t.Fatal(err)
			}
		}
		it.Close()
		if err := b.Commit(false); err != nil {
			t.Fatal(err)
		}
	}
	w.check(t, key)
}

// A cached version is always the newest one in the engine or in an open batch, in any order of
// batches, ingestions and reads.
func TestVersionCacheHoldsNewestVersion(t *testing.T) {
	property.Check(t, func(t *rapid.T) {
		w := &headWorld{newest: map[string]string{}}
		w.e = WithVersionCache(NewInMemory(), rapid.SampledFrom([]int{32 * 600, 1 << 20}).Draw(t, "bytes"))
		for range rapid.IntRange(1, 60).Draw(t, "steps") {
			w.step(t)
		}
		for _, b := range w.batches {
			b.b.Close()
		}
	})
}

// The cache serves newest versions and is filled by reads. It does not accept outdated versions.
func TestVersionCacheLearnsFromReads(t *testing.T) {
	e := WithVersionCache(NewInMemory(), 1<<20)
	put := func(at base.Timestamp, value string) {
		t.Helper()
		b := e.NewBatch(true)
		txn := &mvcc.Txn{Then: []mvcc.Op{{Kind: mvcc.OpPut, Span: base.PointSpan([]byte("k")), Value: []byte(value)}}}
		if _, _, err := mvcc.Apply(b, txn, mvcc.Commit{At: at, Respond: true}); err != nil {
			t.Fatal(err)
		}
		if err := b.Commit(false); err != nil {
			t.Fatal(err)
		}
	}
	known := func() string {
		_, value, _, ok := e.(storage.VersionCache).Head(headPrefix("k"))
		if !ok {
			return "nothing"
		}
		return string(value[len(value)-1:])
	}
	get := func(at base.Timestamp) string {
		t.Helper()
		res, err := mvcc.Range(e, base.PointSpan([]byte("k")), mvcc.RangeOptions{At: at}, nil)
		if err != nil || len(res.KVs) != 1 {
			t.Fatalf("at %d: %v, %v", at, res, err)
		}
		return string(res.KVs[0].Value)
	}
	put(10, "1")
	put(20, "2")
	if known() != "2" || get(25) != "2" || get(15) != "1" || known() != "2" {
		t.Fatalf("known %s; at 25 %s, at 15 %s", known(), get(25), get(15))
	}
	var touched uint16
	newest := keys.AppendVersion(nil, []byte("k"), 20)
	e.(*cachedEngine).cache.invalidate(headPrefix("k"), newest[keys.Split(newest):], &touched)
	if get(25) != "2" || known() != "nothing" {
		t.Fatal("learned while a batch is open")
	}
	e.(*cachedEngine).cache.endBatch(touched, true)
	if get(15) != "1" || known() != "2" {
		t.Fatalf("a read of the past learned %s", known())
	}
}

// Deletions and snapshot ingestions invalidate only the entries of the keys that they touch.
func TestVersionCacheInvalidatesOnlyAffectedKeys(t *testing.T) {
	e := WithVersionCache(NewInMemory(), 1<<20)
	change := func(f func(b Batch) error) {
		t.Helper()
		b := e.NewBatch(false)
		if err := f(b); err != nil {
			t.Fatal(err)
		}
		if err := b.Commit(false); err != nil {
			t.Fatal(err)
		}
	}
	version := func(key string) []byte { return keys.AppendVersion(nil, []byte(key), 7) }
	for _, key := range []string{"a", "b", "c", "d", "e"} {
		change(func(b Batch) error { return b.Set(version(key), []byte("1")) })
	}
	wants := func(what, want string) {
		t.Helper()
		known := ""
		for _, key := range []string{"a", "b", "c", "d", "e"} {
			if _, _, _, ok := e.(storage.VersionCache).Head(headPrefix(key)); ok {
				known += key
			}
		}
		if known != want {
			t.Errorf("after %s, the heads of %q are known, not of %q", what, known, want)
		}
	}
	change(func(b Batch) error { return b.Delete(keys.AppendVersion(nil, []byte("a"), 6)) })
	wants("a delete of an older version", "abcde")
	change(func(b Batch) error { return b.Delete(version("b")) })
	wants("a delete", "acde")
	change(func(b Batch) error { return b.DeleteRange(version("c"), headPrefix("d")) })
	wants("a delete of a span that begins within a key's versions", "ade")
	sst := e.NewSST()
	if err := sst.Set(version("d"), []byte("2")); err != nil {
		t.Fatal(err)
	}
	file, err := sst.Finish()
	if err != nil {
		t.Fatal(err)
	}
	if err := e.Stage("s", file); err != nil {
		t.Fatal(err)
	}
	if err := e.Ingest(headPrefix("d"), headPrefix("e"), "s"); err != nil {
		t.Fatal(err)
	}
	wants("a snapshot", "ae")
}

// The cache stays within its size limit and keeps the entries that are in use.
func TestVersionCacheIsBounded(t *testing.T) {
	const limit = 1 << 20
	e := WithVersionCache(NewInMemory(), limit)
	h := e.(*cachedEngine).cache
	hot := headPrefix("hot")
	for i := range 100_000 {
		b := e.NewBatch(false)
		if i == 0 {
			_ = b.Set(keys.AppendVersion(nil, []byte("hot"), 1), []byte("v"))
		}
		_ = b.Set(keys.AppendVersion(nil, binary.BigEndian.AppendUint32(nil, uint32(i)), 1), make([]byte, 100))
		if err := b.Commit(false); err != nil {
			t.Fatal(err)
		}
		if _, _, _, ok := h.Head(hot); !ok {
			t.Fatalf("what is used all the time was forgotten after %d others", i)
		}
	}
	total := 0
	for i := range h.shards {
		for _, generation := range []map[string]*cachedVersion{h.shards[i].young, h.shards[i].old} {
			for k, v := range generation {
				total += entryOverheadBytes + len(k) + len(v.suffix) + len(v.value)
			}
		}
	}
	if total > limit || total < limit/4 {
		t.Fatalf("%d bytes of %d are used", total, limit)
	}
}
