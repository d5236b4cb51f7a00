//go:build e2e

package e2e

import (
	"context"
	"fmt"
	"math/rand/v2"
	"os"
	"strconv"
	"sync"
	"testing"
	"time"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// TestLongTransactionDoesNotStarve runs a transaction that reads 2,000 keys and writes one of them,
// while 32 clients write those keys continuously. With ALMANAC_FAIR=20, it runs 20 such
// transactions and requires each to commit within 10 s, which needs an otherwise idle machine.
func TestLongTransactionDoesNotStarve(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	const keys, writers = 2000, 32
	times, limit := 2, 2*time.Minute
	if n, err := strconv.Atoi(os.Getenv("ALMANAC_FAIR")); err == nil {
		times, limit = n, 10*time.Second
	}
	c := start(t, 3)
	key := func(i int) []byte { return fmt.Appendf(nil, "fair/%04d", i) }
	if _, err := c.Client.Update(t.Context(), func(tx *client.Tx) error {
		for i := range keys {
			if err := tx.Put(key(i), []byte("first")); err != nil {
				return err
			}
		}
		return nil
	}); err != nil {
		t.Fatal(err)
	}
	ctx, stop := context.WithCancel(t.Context())
	var wg sync.WaitGroup
	defer wg.Wait()
	defer stop()
	for writer := range writers {
		wg.Go(func() {
			for random := rand.New(rand.NewPCG(uint64(writer), 0)); ctx.Err() == nil; {
				if _, err := c.Client.KV.Put(ctx, key(random.IntN(keys)), []byte("next")); err != nil &&
					ctx.Err() == nil {
					t.Errorf("a put beside the transaction: %v", err)
					return
				}
			}
		})
	}
	for n := range times {
		within, cancel := context.WithTimeout(ctx, limit)
		begun, attempts := time.Now(), 0
		_, err := c.Client.Update(within, func(tx *client.Tx) error {
			attempts++
			read := 0
			for _, err := range tx.Scan(within, client.Prefix([]byte("fair/")), client.ScanOptions{}) {
				if err != nil {
					return err
				}
				read++
			}
			if read != keys {
				return fmt.Errorf("it reads %d keys", read)
			}
			return tx.Put(key(n), []byte("read"))
		})
		if cancel(); err != nil {
			t.Fatalf("after %d attempts in %v: %v", attempts, time.Since(begun), err)
		}
		t.Logf("committed after %d attempts in %v", attempts, time.Since(begun).Round(time.Millisecond))
	}
}
