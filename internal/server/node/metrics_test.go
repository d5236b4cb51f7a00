package node

import (
	"context"
	"fmt"
	"net/http/httptest"
	"strings"
	"testing"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/test/poll"
)

// shown sums up a series over nodes, as their metrics show it.
func shown(t *testing.T, nodes []*Node, series string) (sum float64) {
	t.Helper()
	for _, n := range nodes {
		w := httptest.NewRecorder()
		n.admin.Handler().ServeHTTP(w, httptest.NewRequest("GET", "/metrics", nil))
		_, rest, found := strings.Cut("\n"+w.Body.String(), "\n"+series+" ")
		var v float64
		if _, err := fmt.Sscan(rest, &v); !found || err != nil {
			t.Fatalf("%s is not shown: %v", series, err)
		}
		sum += v
	}
	return sum
}

// The chain metrics track the state changes of a chain.
func TestMetricsOfChains(t *testing.T) {
	t.Parallel()
	nodes, c := chained(t)
	k := c.WithKeyspace("k")
	if _, err := k.Put(poll.Context(t, 20*time.Second), []byte("a"), []byte("1")); err != nil {
		t.Fatal(err)
	}
	const clean, leases = `almanac_reads_total{path="clean"}`, "almanac_chain_lease_seconds"
	before := shown(t, nodes, clean)
	poll.Until(t, 20*time.Second, "a read that the node serves without contacting another node",
		func(ctx context.Context) error {
			if _, err := k.Get(ctx, []byte("a")); err != nil {
				return err
			}
			if shown(t, nodes, clean) == before || shown(t, nodes, leases) == 0 {
				return fmt.Errorf("%v clean reads, %v s of leases", shown(t, nodes, clean), shown(t, nodes, leases))
			}
			return nil
		})
	poll.Until(t, 20*time.Second, "three replicas that serve", func(context.Context) error {
		if n := shown(t, nodes, `almanac_chain_replicas{role="serving"}`); n != 3 {
			return fmt.Errorf("%v do", n)
		}
		return nil
	})
	chains, err := c.Cluster.Chains(poll.Context(t, 20*time.Second), 0, "k", "")
	if err != nil {
		t.Fatal(err)
	}
	var order []uint64
	for _, m := range chains[0].GetMembers() {
		order = append([]uint64{m.GetNodeId()}, order...)
	}
	poll.Until(t, 20*time.Second, "another order", func(ctx context.Context) error {
		_, err := c.Cluster.ChangeChain(ctx, &almanacv1.ChangeChainRequest{
			RangeId: chains[0].GetRangeId(),
			Change:  &almanacv1.ChangeChainRequest_Reorder{Reorder: &almanacv1.ChainOrder{NodeIds: order}},
		})
		return err
	})
	if shown(t, nodes, `almanac_chain_changes_total{cause="command"}`) == 0 {
		t.Error("the order of a user is not counted")
	}
}
