package client

import (
	"testing"
	"time"
)

func wantStored(t *testing.T, kv *KV, key, want string) {
	t.Helper()
	if got, err := kv.Get(t.Context(), []byte(key)); err != nil || got == nil || string(got.Value) != want {
		t.Errorf("key %s is %+v, %v; want %q", key, got, err, want)
	}
}

func TestTxReturnsCopiesOfItsWrites(t *testing.T) {
	_, c := start(t)
	_, err := c.Update(t.Context(), func(tx *Tx) error {
		_ = tx.Put([]byte("k"), []byte("v"))
		got, err := tx.Get(t.Context(), []byte("k"))
		if err != nil {
			return err
		}
		got.Key[0], got.Value[0] = 'x', 'x'
		for kv, err := range tx.Scan(t.Context(), Prefix(nil), ScanOptions{}) {
			if err != nil {
				return err
			}
			kv.Key[0], kv.Value[0] = 'y', 'y'
		}
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
	wantStored(t, c.KV, "k", "v")
}

func TestTxnBuildersCopyArguments(t *testing.T) {
	_, c := start(t)
	putKeys(t, c.KV, "a", "b")
	key, value, other := []byte("a"), []byte("old"), []byte("b")
	txn := Txn{
		If:   []Compare{CompareValue(key, Equal, value), CompareVersion(key, Equal, 1)},
		Then: []Op{OpRange(Key(other), RangeOptions{}), OpDelete(Prefix(other)), OpPut(key, value)},
	}
	key[0], value[0], other[0] = 'x', 'x', 'y'
	res, err := c.KV.Txn(t.Context(), txn)
	if err != nil || !res.Succeeded || res.Results[0].Range.Count != 1 || res.Results[1].Deleted != 1 {
		t.Fatalf("got %+v, %v", res, err)
	}
	if got, err := c.KV.Get(t.Context(), []byte("a")); err != nil || got.Version != 2 || string(got.Value) != "old" {
		t.Errorf("a is %+v, %v", got, err)
	}
}

func TestIteratorsCopyArguments(t *testing.T) {
	_, c := start(t)
	putKeys(t, c.KV, "k")
	if _, err := c.Events.CreateTopic(t.Context(), "t", TopicOptions{}); err != nil {
		t.Fatal(err)
	}
	if _, err := c.Events.Publish(t.Context(), "t", NewEvent{OrderingKey: []byte("k"), Delay: time.Hour}); err != nil {
		t.Fatal(err)
	}
	key := []byte("k")
	scan := c.KV.Scan(t.Context(), Prefix(key), ScanOptions{})
	list := c.Events.List(t.Context(), "t", EventFilter{OrderingKey: key}, 0)
	key[0] = 'x'
	found := 0
	for _, err := range scan {
		if err == nil {
			found++
		}
	}
	for _, err := range list {
		if err == nil {
			found++
		}
	}
	if found != 2 {
		t.Errorf("the scan and the list found %d results; want one each", found)
	}
}
