package client

import (
	"fmt"
	"strings"
	"testing"
)

func putKeys(t *testing.T, kv *KV, keys ...string) {
	t.Helper()
	for _, key := range keys {
		if _, err := kv.Put(t.Context(), []byte(key), []byte("old")); err != nil {
			t.Fatal(err)
		}
	}
}

func TestTxScanSeesWritesAheadOfCursor(t *testing.T) {
	for o, want := range map[ScanOptions]string{
		{}:               "a=old c=new e=new g=old",
		{Reverse: true}:  "g=old e=new c=new a=old",
		{KeysOnly: true}: "a= c= e= g=",
	} {
		_, c := start(t)
		putKeys(t, c.KV, "a", "c", "d", "g")
		var seen []string
		_, err := c.Update(t.Context(), func(tx *Tx) error {
			_ = tx.Put([]byte("e"), []byte("own"))
			for kv, err := range tx.Scan(t.Context(), Prefix(nil), o) {
				if err != nil {
					return err
				}
				if seen = append(seen, fmt.Sprintf("%s=%s", kv.Key, kv.Value)); len(seen) > 1 {
					continue
				}
				for _, key := range []string{"c", "e", "f"} { // stored, written before the scan, and new
					_ = tx.Put([]byte(key), []byte("new"))
				}
				_ = tx.Delete(t.Context(), Key([]byte("d")))
			}
			return nil
		})
		if got := strings.Join(seen, " "); err != nil || got != want {
			t.Errorf("%+v: got %q, %v; want %q", o, got, err, want)
		}
	}
}

// The read set must cover the keys that were scanned, whatever the caller does to its buffers.
func TestTxScanCopiesReadSet(t *testing.T) {
	for name, overwrite := range map[string]func(start, end, returned []byte){
		"start":        func(start, _, _ []byte) { copy(start, "c") },
		"end":          func(_, end, _ []byte) { copy(end, "b") },
		"returned key": func(_, _, returned []byte) { copy(returned, "a") },
	} {
		_, c := start(t)
		putKeys(t, c.KV, "d")
		runs := 0
		_, err := c.Update(t.Context(), func(tx *Tx) error {
			start, end := []byte("a"), []byte("z")
			for kv, err := range tx.Scan(t.Context(), Between(start, end), ScanOptions{}) {
				if err != nil {
					return err
				}
				if overwrite(start, end, kv.Key); name == "returned key" {
					break
				}
			}
			if runs++; runs == 1 {
				putKeys(t, c.KV, "b1")
			}
			return tx.Put([]byte("~"), nil)
		})
		if err != nil || runs != 2 {
			t.Errorf("%s: %d runs, %v; want a conflict with the phantom", name, runs, err)
		}
	}
}
