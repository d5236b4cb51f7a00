//go:build e2e

package e2e

import (
	"context"
	"encoding/json"
	"fmt"
	"slices"
	"testing"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// TestChainGrowsAndShrinksUnderLoad adds a replica at the head of a chain and removes it again,
// while a client writes.
func TestChainGrowsAndShrinksUnderLoad(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	c := start(t, 4)
	change := func(args ...string) (nodes []uint64) {
		t.Helper()
		a := c.cli(append([]string{"cluster", "chain"}, append(args, "-o", "json")...)...)
		var now struct{ Members []uint64 }
		if err := json.Unmarshal([]byte(a.out), &now); a.code != 0 || err != nil {
			t.Fatalf("%v: %s%s, %v", args, a.out, a.err, err)
		}
		return now.Members
	}
	if a := c.cli("keyspace", "create", "k", "--protocol", "chain", "--replicas", "3"); a.code != 0 {
		t.Fatal(a.err)
	}
	ctx := poll.Context(t, 3*time.Minute)
	chains, err := c.Client.Cluster.Chains(ctx, 0, "k", "")
	if err != nil {
		t.Fatal(err)
	}
	var before []uint64
	for _, m := range chains[0].GetMembers() {
		before = append(before, m.GetNodeId())
	}
	other := uint64(1)
	for slices.Contains(before, other) {
		other++
	}
	writes, stop := make(chan error, 1), make(chan struct{})
	go func() {
		k := c.Client.WithKeyspace("k")
		for i := 0; ; i++ {
			select {
			case <-stop:
				writes <- nil
				return
			default:
			}
			if _, err := k.Put(ctx, []byte("a"), []byte(fmt.Sprint(i))); err != nil {
				writes <- err
				return
			}
		}
	}()
	id, added := fmt.Sprint(chains[0].GetRangeId()), fmt.Sprint(other)
	if now := change("add", id, added, "--at", "1"); len(now) != 4 || now[0] != other {
		t.Errorf("with node %d at the head, the chain is %v", other, now)
	}
	if now := change("remove", id, added); len(now) != 3 || slices.Contains(now, other) {
		t.Errorf("without node %d, the chain is %v", other, now)
	}
	if now := change("remove", id, fmt.Sprint(before[1]), "--no-wait"); len(now) != 2 {
		t.Errorf("without node %d, the chain is %v", before[1], now)
	}
	close(stop)
	if err := <-writes; err != nil {
		t.Errorf("a write failed: %v", err)
	}
	poll.Until(t, time.Minute, "a chain of two serving members", func(ctx context.Context) string {
		now, err := c.Client.Cluster.Chains(ctx, chains[0].GetRangeId(), "", "")
		if err != nil || now[0].State != "serving" || len(now[0].Members) != 2 || now[0].TargetReplicas != 2 ||
			slices.ContainsFunc(now[0].Members, func(m *almanacv1.ChainMember) bool { return m.GetWhy() != "" }) {
			return fmt.Sprint(now, err)
		}
		return ""
	})
}
