package node

import (
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/test/poll"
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
