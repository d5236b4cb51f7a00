//go:build e2e && linux && amd64

package chaos

import (
	"context"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/test/bank"
)

// tellers is how many clients do transactions at the same time.
const tellers = 64

// TestTransactions checks that transactions over several ranges are atomic under all faults.
func TestTransactions(t *testing.T) {
	c := newChaos(t, *nodes)
	b := bank.Open(t, c.Client, topic)
	c.done = b.Committed
	all := strings.Split(c.Endpoints(), ",")
	ways := append([][]string{all}, each(all)...)
	working, stop := context.WithCancel(t.Context())
	var work sync.WaitGroup
	for _, endpoints := range ways {
		own := c.NewClient(client.Options{Endpoints: endpoints})
		work.Go(func() { b.Run(working, own, tellers/len(ways)) })
		work.Go(func() { b.WatchTotal(working, own) })
	}
	t.Cleanup(func() { stop(); work.Wait() })
	began := time.Now()
	c.healed("before any fault")
	c.sufferUntil(func() bool { return b.Committed() >= *transactions }, func() []stroke { return deck(c.rng, false) })
	took := time.Since(began)
	stop()
	work.Wait()
	t.Logf("%v, seed %d: faults with proof: %v", took.Round(time.Second), *seed, c.fired)
	t.Logf("%.0f a second: %v", float64(b.Committed())/took.Seconds(), b)
	began = time.Now()
	c.blame(b.Check(t, c.Client))
	t.Logf("judged in %v", time.Since(began).Round(time.Millisecond))
}
