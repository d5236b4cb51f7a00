package client

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"sync"
	"testing"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

// Concurrent increments of counters lose no update, even if responses are lost.
func TestUpdateIsSerializable(t *testing.T) {
	s, c := start(t)
	var mu sync.Mutex
	lost := 0
	s.Faults.Lose = func(call *almanacv1.StreamCall) bool {
		mu.Lock()
		defer mu.Unlock()
		lose := call.GetCommit() != nil && lost < 3
		if lose {
			lost++
		}
		return lose
	}
	const clients, each = 8, 5
	var wg sync.WaitGroup
	for range clients {
		wg.Go(func() {
			for range each {
				if _, err := c.Update(t.Context(), func(tx *Tx) error {
					for _, keyspace := range []string{"", "shop"} {
						kv, err := tx.WithKeyspace(keyspace).Get(t.Context(), []byte("n"))
						if err != nil {
							return err
						}
						n := 0
						if kv != nil {
							n, _ = strconv.Atoi(string(kv.Value))
						}
						tx.WithKeyspace(keyspace).Put([]byte("n"), []byte(strconv.Itoa(n+1)))
					}
					return nil
				}); err != nil {
					t.Error(err)
				}
			}
		})
	}
	wg.Wait()
	for _, keyspace := range []string{"", "shop"} {
		kv, err := c.WithKeyspace(keyspace).Get(t.Context(), []byte("n"))
		if err != nil || string(kv.Value) != strconv.Itoa(clients*each) {
			t.Errorf("%q counted %v, %v", keyspace, kv, err)
		}
	}
}

// A transaction sees its snapshot and its own writes, but no later writes of other clients.
func TestTxSeesItsWrites(t *testing.T) {
	_, c := start(t)
	for _, k := range []string{"a", "c", "e"} {
		if _, err := c.KV.Put(t.Context(), []byte(k), []byte("old")); err != nil {
			t.Fatal(err)
		}
	}
	seen := func(tx *Tx, o ScanOptions, most int) (list string) {
		for kv, err := range tx.Scan(t.Context(), Prefix(nil), o) {
			if err != nil {
				t.Fatal(err)
			}
			if list += fmt.Sprintf("%s=%s ", kv.Key, kv.Value); len(list) >= 6*most {
				break
			}
		}
		return list
	}
	runs := 0
	_, err := c.Update(t.Context(), func(tx *Tx) error {
		runs++
		if _, err := tx.Get(t.Context(), []byte("a")); err != nil {
			return err
		}
		if runs == 1 { // behind what the transaction will have read
			if _, err := c.KV.Put(t.Context(), []byte("z"), []byte("new")); err != nil {
				return err
			}
		}
		tx.Put([]byte("b"), []byte("own"))
		if err := tx.Delete(t.Context(), Between([]byte("c"), []byte("d"))); err != nil {
			return err
		}
		tx.Put([]byte("e"), []byte("own"))
		if got := seen(tx, ScanOptions{}, 2); got != "a=old b=own " {
			t.Errorf("first two: %s", got)
		}
		if got := seen(tx, ScanOptions{Reverse: true}, 9); runs == 1 && got != "e=own b=own a=old " {
			t.Errorf("all, from the last: %s", got)
		}
		if kv, err := tx.Get(t.Context(), []byte("c")); kv != nil || err != nil {
			t.Errorf("a deleted key is %v, %v", kv, err)
		}
		return nil
	})
	if err != nil || runs != 2 { // the scan of all keys noticed z
		t.Errorf("%v after %d runs", err, runs)
	}
}

func TestUpdateWithoutCommit(t *testing.T) {
	_, c := start(t)
	mistake := errors.New("no")
	var after *Tx
	if _, err := c.Update(t.Context(), func(tx *Tx) error {
		after = tx
		tx.Put([]byte("k"), []byte("v"))
		return mistake
	}); !errors.Is(err, mistake) {
		t.Errorf("the function's error became %v", err)
	}
	if _, err := after.Get(t.Context(), []byte("k")); ReasonOf(err) != ReasonClosed {
		t.Errorf("a read after the end: %v", err)
	}
	if revision, err := c.Update(t.Context(), func(tx *Tx) error {
		_, err := tx.Get(t.Context(), []byte("k"))
		return err
	}); revision == 0 || err != nil {
		t.Errorf("a transaction that only reads: %d, %v", revision, err)
	}
	if _, err := c.Update(t.Context(),
		func(tx *Tx) error { tx.Put(nil, nil); return nil }); ReasonOf(err) != ReasonInvalid {
		t.Errorf("an empty key: %v", err)
	}
	ctx, cancel := context.WithCancel(t.Context())
	if _, err := c.Update(ctx, func(tx *Tx) error { // always too late
		if _, err := tx.Get(t.Context(), []byte("hot")); err != nil {
			return err
		}
		if _, err := c.KV.Put(t.Context(), []byte("hot"), nil); err != nil {
			return err
		}
		tx.Put([]byte("hot"), nil)
		cancel()
		return nil
	}); ReasonOf(err) != ReasonCancelled {
		t.Errorf("after the caller's time: %v", err)
	}
}
