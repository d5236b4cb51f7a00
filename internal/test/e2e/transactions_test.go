//go:build e2e

package e2e

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/harness/workload"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// TestTransfersSurviveCoordinatorKill transfers amounts between keys of two keyspaces, from Go and
// from the command line, and kills the coordinator in the middle of the transactions. Either both
// keys change or neither does, and no client has to wait for the dead node.
func TestTransfersSurviveCoordinatorKill(t *testing.T) {
	t.Parallel()
	const whole = 1000
	c := start(t, 3)
	for _, name := range []string{"bank", "shop"} {
		if a := c.cli("keyspace", "create", name); a.code != 0 {
			t.Fatal(a.err)
		}
	}
	script := func(text string) string {
		t.Helper()
		a := run(t, time.Minute, text, binary, "--endpoints", c.Endpoints(), "txn")
		if a.code != 0 {
			t.Fatalf("%s\n%s%s", text, a.out, a.err)
		}
		return a.out
	}
	script(fmt.Sprintf("in bank\nput ada %d\nin shop\nput till 0\n", whole))
	balance := func(ctx context.Context, tx *client.Tx, key string) (int, error) {
		kv, err := tx.Get(ctx, []byte(key))
		if err == nil && kv == nil {
			err = errors.New(key + " is missing")
		}
		if err != nil {
			return 0, err
		}
		return strconv.Atoi(string(kv.Value))
	}
	// both returns what the keys have at one moment.
	both := func(ctx context.Context, from *client.Client) (ada, till int, err error) {
		_, err = from.Update(ctx, func(tx *client.Tx) error {
			if ada, err = balance(ctx, tx.WithKeyspace("bank"), "ada"); err == nil {
				till, err = balance(ctx, tx.WithKeyspace("shop"), "till")
			}
			return err
		})
		return ada, till, err
	}

	// The client starts with its first endpoint, which therefore coordinates. It needs the others,
	// because it may not have discovered them before the kill.
	coordinator, ctx := c.Nodes[0], poll.Context(t, time.Minute)
	through := c.NewClient(client.Options{
		Endpoints: []string{coordinator.Address, c.Nodes[1].Address, c.Nodes[2].Address}, Timeout: time.Minute,
	})
	paid, dead := atomic.Int64{}, make(chan struct{})
	var payers sync.WaitGroup
	for range 2 {
		payers.Go(func() {
			for {
				_, err := through.Update(ctx, func(tx *client.Tx) error {
					bank, shop := tx.WithKeyspace("bank"), tx.WithKeyspace("shop")
					ada, err := balance(ctx, bank, "ada")
					if err != nil {
						return err
					}
					till, err := balance(ctx, shop, "till")
					if err != nil {
						return err
					}
					bank.Put([]byte("ada"), []byte(strconv.Itoa(ada-1)))
					shop.Put([]byte("till"), []byte(strconv.Itoa(till+1)))
					return nil
				})
				select {
				case <-dead:
					return
				default:
				}
				if err != nil {
					t.Errorf("a transfer: %v", err)
					return
				}
				paid.Add(1)
			}
		})
	}
	others := c.NewClient(client.Options{Endpoints: []string{c.Nodes[1].Address, c.Nodes[2].Address}})
	for paid.Load() < 20 {
		if ada, till, err := both(ctx, others); err != nil || ada+till != whole {
			t.Fatalf("ada has %d and the till %d: %v", ada, till, err)
		}
	}
	close(dead)
	acknowledged := int(paid.Load())
	c.Kill(coordinator, "it coordinates transactions")
	ada, till, err := both(ctx, others)
	if err != nil || ada+till != whole || till < acknowledged {
		t.Errorf("after %d transfers ada has %d and the till %d: %v", acknowledged, ada, till, err)
	}
	payers.Wait() // the client has other nodes end what was under way
	if ada, _, err = both(ctx, others); err != nil {
		t.Fatal(err)
	}
	out := script(fmt.Sprintf("in bank\nif ada value = %d\nput ada 0\nin shop\nput till %d\nelse\nget till\n",
		ada, whole))
	if !strings.Contains(out, "done, revision") {
		t.Errorf("nobody pays any more, and the script says: %s", out)
	}
	if ada, till, err := both(ctx, others); err != nil || ada != 0 || till != whole {
		t.Errorf("in the end ada has %d and the till %d: %v", ada, till, err)
	}
}

// The benchmark supports each transaction shape, and its result reports what delayed the
// transactions.
func TestBenchOfTransactions(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	c := start(t, 1)
	for _, shape := range []string{"transfer", "hot", "consume"} {
		a := c.cli("bench", "txn", "--shape", shape, "--clients", "8", "--count", "400", "-o", "json")
		var r struct {
			Ops                   int64
			Conflicts, Recoveries *int64
		}
		if err := json.Unmarshal([]byte(a.out), &r); a.code != 0 || err != nil || r.Ops < 400 ||
			r.Conflicts == nil || r.Recoveries == nil || *r.Recoveries != 0 {
			t.Errorf("%s: %s%s, %v", shape, a.out, a.err, err)
		} else if shape == "hot" && *r.Conflicts == 0 {
			t.Errorf("8 clients change one key, and nobody is in the way: %s", a.out)
		}
	}
}

// The transaction benchmark still prints its result if a node dies during the measurement.
func TestBenchContinuesAfterNodeFailure(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	c := start(t, 3)
	measured := make(chan answer, 1)
	go func() {
		measured <- run(t, time.Minute, "", binary, "--endpoints", c.Endpoints(), "bench", "txn", "--clients", "8",
			"--keys", "10", "--duration", "1s", "-o", "json")
	}()
	poll.Until(t, 30*time.Second, "the load", func(ctx context.Context) string {
		if kv, err := c.Client.KV.Get(ctx, workload.Key(0)); kv == nil || kv.Version < 2 {
			return fmt.Sprintf("the key is %v, %v", kv, err)
		}
		return ""
	})
	c.Kill(c.Nodes[2], "amid the measurement")
	a := <-measured
	var r struct{ Ops, Conflicts, Recoveries *int64 }
	if err := json.Unmarshal([]byte(a.out), &r); err != nil || r.Ops == nil || *r.Ops == 0 ||
		r.Conflicts == nil || r.Recoveries == nil {
		t.Errorf("exit %d: %s%s, %v", a.code, a.out, a.err, err)
	}
}
