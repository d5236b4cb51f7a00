package node

import (
	"context"
	"fmt"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/test/poll"
)

// A stopping node keeps sending heartbeats until placement has removed its replicas from their
// chains. The chains therefore do not have to wait for its lease, which is still valid here, to
// expire.
func TestANodeThatStopsLeavesItsChains(t *testing.T) {
	t.Parallel()
	nodes, c := chained(t)
	leaves := memberOf(nodes[1])
	nodes[1].cancel() // as Stop begins
	poll.Until(t, 20*time.Second, "the chain goes on without a node that stops", func(ctx context.Context) error {
		leaves.transferLeaderships(ctx)
		chains, err := c.Cluster.Chains(ctx, 0, "k", "")
		if err != nil {
			return err
		}
		for _, m := range chains[0].GetMembers() {
			if m.GetNodeId() == uint64(leaves.store.Node()) &&
				m.GetRole() == "out" && chains[0].GetHead() != m.GetNodeId() {
				return nil
			}
		}
		return fmt.Errorf("%v", chains)
	})
	bounded, cancel := leaves.router.WithTimeout(t.Context())
	defer cancel()
	if at, _ := bounded.Deadline(); time.Until(at) > transferTimeout+requestGrace {
		t.Errorf("requests may take %v and hold up the end of the node", time.Until(at))
	}
	if _, err := c.WithKeyspace("k").Put(poll.Context(t, 20*time.Second), []byte("a"), []byte("1")); err != nil {
		t.Error(err)
	}
}
