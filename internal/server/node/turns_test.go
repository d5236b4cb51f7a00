package node

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"sync"
	"testing"
	"time"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/cluster/reservation"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// A transaction that reads 2,000 keys commits soon, even though 32 writers change those keys
// continuously.
func TestLargeTransactionDoesNotStarve(t *testing.T) {
	tier.Long(t)
	n := start(t, testOptions(t.TempDir()))
	defer stop(n)
	c := connect(t, n)
	key := func(i int) []byte { return []byte("n/" + strconv.Itoa(i%2000)) }
	for i := range 2000 {
		put(t, c, string(key(i)), "0")
	}
	writing, cancel := context.WithCancel(t.Context())
	var wg sync.WaitGroup
	defer wg.Wait()
	defer cancel()
	for w := range 32 {
		wg.Go(func() {
			for i := w; writing.Err() == nil; i += 61 {
				if _, err := c.KV.Put(writing, key(i), []byte("1")); err != nil && writing.Err() == nil {
					t.Errorf("a put beside the transaction: %v", err)
				}
			}
		})
	}
	for round := range 5 {
		ctx := poll.Context(t, 10*time.Second)
		tries, began := 0, time.Now()
		if _, err := c.Update(ctx, func(tx *client.Tx) error {
			tries++
			sum := 0
			for kv, err := range tx.Scan(ctx, client.Prefix([]byte("n/")), client.ScanOptions{}) {
				if err != nil {
					return err
				}
				sum += len(kv.Value)
			}
			<-time.After(50 * time.Millisecond) // it thinks
			tx.Put(key(0), []byte(strconv.Itoa(sum)))
			return nil
		}); err != nil {
			t.Fatalf("round %d, after %d tries: %v", round, tries, err)
		}
		t.Logf("round %d: %d tries, %v", round, tries, time.Since(began).Round(time.Millisecond))
	}
}

// Another worker pops the head of a queue during every attempt, unless the head is reserved.
func TestSlowWorkerGetsToPopQueue(t *testing.T) {
	t.Parallel()
	n := start(t, testOptions(t.TempDir()))
	defer stop(n)
	c := connect(t, n)
	const items = 20
	for i := range items {
		put(t, c, fmt.Sprintf("q/%02d", i), "")
	}
	pop := func(ctx context.Context, meanwhile func()) error {
		_, err := c.Update(ctx, func(tx *client.Tx) error {
			for kv, err := range tx.Scan(ctx, client.Prefix([]byte("q/")), client.ScanOptions{}) {
				if meanwhile(); err != nil {
					return err
				}
				return tx.Delete(ctx, client.Key(kv.Key))
			}
			return errors.New("the other worker has emptied the queue")
		})
		return err
	}
	var others sync.WaitGroup
	defer others.Wait()
	ctx := poll.Context(t, time.Minute)
	if err := pop(ctx, func() {
		popped, done := context.WithTimeout(ctx, 200*time.Millisecond)
		others.Go(func() {
			defer done()
			_ = pop(ctx, func() {}) // it only matters whether the slow worker succeeds
		})
		<-popped.Done()
	}); err != nil {
		t.Error(err)
	}
}

// A transaction that locks a counter before reading it commits its increment on the first attempt,
// although the next transaction is already competing for the counter. Each transaction starts only
// when its predecessor holds the lock, because an older one that arrived late would preempt it.
func TestLockForUpdate(t *testing.T) {
	n := start(t, testOptions(t.TempDir()))
	defer stop(n)
	c := connect(t, n)
	ctx := poll.Context(t, time.Minute)
	const transactions = 80
	var wg sync.WaitGroup
	for i := range transactions {
		locked := make(chan struct{})
		startNext := sync.OnceFunc(func() { close(locked) })
		wg.Go(func() {
			defer startNext()
			began, attempts := time.Now(), 0
			err := incrementLocked(ctx, c, func() { attempts++; startNext() })
			// A reservation expires if the machine stalls for long enough.
			if err != nil || attempts > 1 && time.Since(began) < reservation.MaxDuration {
				t.Errorf("transaction %d needed %d attempts: %v", i, attempts, err)
			}
		})
		<-locked
	}
	wg.Wait()
	wantValue(t, c, "counter", strconv.Itoa(transactions))
}

// Transactions that request a lock in any order may preempt each other, but lose no update.
func TestLockForUpdateUnderContention(t *testing.T) {
	n := start(t, testOptions(t.TempDir()))
	defer stop(n)
	c := connect(t, n)
	ctx := poll.Context(t, time.Minute)
	const clients, each = 8, 10
	var wg sync.WaitGroup
	for range clients {
		wg.Go(func() {
			for range each {
				if err := incrementLocked(ctx, c, func() {}); err != nil {
					t.Error(err)
				}
			}
		})
	}
	wg.Wait()
	wantValue(t, c, "counter", strconv.Itoa(clients*each))
}

// incrementLocked locks the key "counter" and increments it. Each attempt calls `locked` once it
// holds the lock.
func incrementLocked(ctx context.Context, c *client.Client, locked func()) error {
	counter := []byte("counter")
	_, err := c.Update(ctx, func(tx *client.Tx) error {
		if err := tx.LockForUpdate(ctx, client.Key(counter)); err != nil {
			return err
		}
		locked()
		kv, err := tx.Get(ctx, counter)
		if err != nil {
			return err
		}
		value := 0
		if kv != nil {
			value, _ = strconv.Atoi(string(kv.Value))
		}
		tx.Put(counter, []byte(strconv.Itoa(value+1)))
		return nil
	})
	return err
}
