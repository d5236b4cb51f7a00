package engine

import (
	"bytes"
	"cmp"
	"testing"

	"pgregory.net/rapid"

	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
	"github.com/almanacdb/almanac/internal/test/property"
)

// Lookups of locks and transaction records return what the engine has, whatever changes them and
// whether or not they fit into the cache.
func TestTxnCacheMatchesEngine(t *testing.T) {
	defer func(n int64) { lookupsPerLoad = n }(lookupsPerLoad)
	lookupsPerLoad = 5
	var all [][]byte
	for _, family := range []keys.Family{keys.FamilyLock, keys.FamilyTxn, keys.FamilyIntent} {
		all = append(all, keys.AppendPrefix(nil, family, []byte("a")), keys.AppendPrefix(nil, family, []byte("b")))
	}
	property.Check(t, func(t *rapid.T) {
		plain := NewInMemory()
		e := WithVersionCache(plain, rapid.SampledFrom([]int{4 << 10, 1 << 20}).Draw(t, "bytes"))
		compare := func(cached, actual storage.Reader) {
			for _, key := range all {
				got, ok, err := cached.Get(key)
				if want, exists, _ := actual.Get(key); err != nil || ok != exists || !bytes.Equal(got, want) {
					t.Fatalf("%x is %x, %v, %v; want %x, %v", key, got, ok, err, want, exists)
				}
			}
		}
		b := e.NewBatch(true)
		defer func() { _ = b.Close() }()
		for range 40 {
			key, value := rapid.SampledFrom(all).Draw(t, "key"), rapid.SliceOfN(rapid.Byte(), 0, 2).Draw(t, "value")
			var err error
			switch rapid.IntRange(0, 9).Draw(t, "step") {
			case 0, 1, 2:
				err = b.Set(key, value)
			case 3:
				err = b.Delete(key)
			case 4:
				err = b.DeleteRange(key, []byte{key[0] + 1})
			case 5:
				err, b = b.Close(), e.NewBatch(true)
			case 6:
				err = cmp.Or(b.Close(), e.StageSST("f", func(w SSTWriter) error { return w.Set(key, value) }),
					e.Ingest(nil, nil, "f"))
				b = e.NewBatch(true)
			default:
				err, b = b.Commit(false), e.NewBatch(true)
			}
			if err != nil {
				t.Fatal(err)
			}
			compare(e, plain)
			compare(b, b.(*cachedBatch).Batch)
		}
	})
}
