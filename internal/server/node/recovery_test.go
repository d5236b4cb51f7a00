package node

import (
	"context"
	"errors"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/cluster/store"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// crowdDisk makes a node's disk full for as long as it has quarantined stores.
func crowdDisk(t *testing.T, o *Options) {
	o.diskSpace = func() (size, free uint64) {
		if len(aside(t, o.DataDir)) > 0 {
			return 1 << 30, 40 << 20
		}
		return 1 << 30, 1 << 29
	}
}

// loseState stops a node, and makes its state store unreadable.
func loseState(t *testing.T, n *Node) {
	t.Helper()
	stop(n)
	manifests, _ := filepath.Glob(filepath.Join(n.opts.DataDir, "state", "MANIFEST-*"))
	for _, path := range manifests {
		if err := os.WriteFile(path, []byte(strings.Repeat("garbage", 100)), 0o600); err != nil {
			t.Fatal(err)
		}
	}
}

func TestRepairFreesQuarantinedStoreOnceOthersAreVerified(t *testing.T) {
	t.Parallel()
	options, nodes := three(t)
	put(t, connect(t, nodes...), "a", "1")
	loseState(t, nodes[0])
	stop(nodes[1])
	crowdDisk(t, &options[0])
	n := start(t, options[0])
	m := memberOf(n)
	poll.True(t, "the system range is repaired", func() bool { return m.store.Replica(base.SystemRange) != nil })
	poll.True(t, "the only other node is verified", func() bool { return memberOf(nodes[2]).scrubber.Request(1).Done })
	if m.safeElsewhere(t.Context(), []base.RangeID{base.DefaultRange}, 1) != nil {
		t.Error("one replica of three counts as a quorum")
	}
	if problems := strings.Join(m.problems(), "\n"); !strings.Contains(problems, "quarantined stores hold") {
		t.Errorf("the node reports: %s", problems)
	}
	start(t, options[1])
	poll.True(t, "the repair ends", func() bool { return len(m.store.Damaged()) == 0 })
	poll.True(t, "the node has the data", func() bool { return localValue(t, n, "a") == "1" })
}

func TestVerifyWaitsForReplicasOfRebuiltNode(t *testing.T) {
	t.Parallel()
	options, nodes := three(t)
	put(t, connect(t, nodes...), "a", "1")
	stop(nodes[0])
	if err := os.WriteFile(filepath.Join(options[0].DataDir, "DAMAGED"), []byte("force"), 0o600); err != nil {
		t.Fatal(err)
	}
	crowdDisk(t, &options[0])
	m := memberOf(start(t, options[0]))
	sound := func() bool {
		v, err := status{m}.Verify(t.Context(), m.store.Node(), 1)
		return err == nil && v.Done
	}
	poll.True(t, "the scrub ends", func() bool { return m.scrubber.Request(1).Done })
	if sound() {
		t.Error("the node is sound without its replicas")
	}
	if _, err := connect(t, m.node).Cluster.Verify(t.Context(), 1); err != nil {
		t.Errorf("the node cannot report the progress of the verification: %v", err)
	}
	for _, dir := range aside(t, options[0].DataDir) {
		if err := os.RemoveAll(dir); err != nil {
			t.Fatal(err)
		}
	}
	poll.True(t, "the node is sound", sound)
	if m.store.Replica(base.DefaultRange) == nil {
		t.Error("the node became sound before it had its replicas")
	}
}

func TestDeletingDefaultReplacesOnlyItsLostRanges(t *testing.T) {
	tier.Slow(t)
	t.Parallel()
	options, nodes := three(t)
	c := connect(t, nodes...)
	for _, n := range nodes {
		awaitLevel(t, n)
	}
	cut := keys.User(base.DefaultKeyspace, []byte("m"))
	if err := memberOf(nodes[0]).router.SplitAt(poll.Context(t, 20*time.Second), [][]byte{cut}); err != nil {
		t.Fatal(err)
	}
	put(t, c, "a", "lost")
	put(t, c, "z", "kept")
	if c.Keyspaces.Delete(t.Context(), "default") == nil {
		t.Fatal("an intact default keyspace was deleted")
	}
	for _, n := range nodes {
		poll.True(t, "the split is applied", func() bool { return len(memberOf(n).store.Replicas()) == 3 })
		flush(t, n)
	}
	for _, n := range nodes {
		stop(n)
		damageRange(t, n, base.DefaultRange)
	}
	nodes = startAll(t, options)
	c = connect(t, nodes...)
	poll.Until(t, 20*time.Second, "the deletion", func(ctx context.Context) error {
		// The lookup leaves a route to the lost range in the node's cache.
		if _, err := memberOf(nodes[0]).router.Lookup(ctx, keys.User(base.DefaultKeyspace, []byte("a"))); err != nil {
			return err
		}
		return c.Keyspaces.Delete(ctx, "default")
	})
	put(t, c, "b", "new")
	for _, n := range nodes {
		wantValue(t, connect(t, n), "b", "new")
		wantValue(t, connect(t, n), "z", "kept")
		if got := localValue(t, n, "a"); got != "" {
			t.Errorf("a key of the lost range has the value %q", got)
		}
		poll.True(t, "the damaged replica is gone", func() bool { return len(memberOf(n).store.Damaged()) == 0 })
	}
}

// damageRange makes a stopped node give up the state of one range at its next start.
func damageRange(t *testing.T, n *Node, r base.RangeID) {
	t.Helper()
	s := &n.stores
	if err := s.openLog(); err != nil {
		t.Fatal(err)
	}
	if err := errors.Join(store.MarkDamaged(s.log, []base.RangeID{r}), s.closeEngines(),
		os.WriteFile(filepath.Join(n.opts.DataDir, "REPAIR"), nil, 0o600)); err != nil {
		t.Fatal(err)
	}
}
