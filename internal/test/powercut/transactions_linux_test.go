//go:build e2e

package powercut

import (
	"context"
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/test/bank"
	"github.com/almanacdb/almanac/internal/test/poll"
)

// All nodes repeatedly lose power at once during transactions over several ranges. Afterwards, each
// transaction has taken effect entirely or not at all, all acknowledged transactions are present,
// and no lock remains.
func TestPowerCutsOfTransactions(t *testing.T) {
	t.Parallel()
	needPower(t, "losetup", "mkfs.ext4")
	c := form(t, binary, 3, "ext4")
	b := bank.Open(t, c.Client, "orders")
	working, stop := context.WithCancel(t.Context())
	var work sync.WaitGroup
	defer work.Wait()
	defer stop()
	for _, n := range c.Nodes {
		own := c.NewClient(client.Options{Endpoints: []string{n.Address}})
		work.Go(func() { b.Run(working, own, 8) })
		work.Go(func() { b.WatchTotal(working, own) })
	}
	progress := func() {
		t.Helper()
		want := b.Committed() + 500
		poll.Until(t, 30*time.Second, "transactions", func(context.Context) string {
			if left := want - b.Committed(); left > 0 {
				return fmt.Sprintf("%d are missing: %v", left, b)
			}
			return ""
		})
	}
	for range 3 {
		progress()
		c.cut(t, 0, 1, 2)
	}
	progress()
	stop()
	work.Wait()
	c.Healthy(3)
	t.Log(b)
	for _, wrong := range b.Check(t, c.Client) {
		t.Error(wrong)
	}
}
