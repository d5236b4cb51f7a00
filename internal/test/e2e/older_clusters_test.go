//go:build e2e

package e2e

import (
	"maps"
	"os"
	"strings"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/harness/localcluster"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/proctest"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// TestOlderClustersNeedAStop covers "Upgrade from an older release" in docs/operating/upgrades.md.
// The current clients refuse such a cluster, so the test uses the commands of its own release.
func TestOlderClustersNeedAStop(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	for name, start := range map[string]func(*testing.T) *upgrading{
		"0.3.0": func(t *testing.T) *upgrading { return startRelease(t, 3, level7) },
		"unfinalized 0.5.0": func(t *testing.T) *upgrading {
			u := startRelease(t, 3, level8)
			u.old = proctest.BuildRelease(t, release)
			u.switchTo(u.old, u.Nodes...)
			return u
		},
	} {
		t.Run(name, func(t *testing.T) {
			u := start(t)
			u.runOld("kv", "put", "k", "acknowledged")
			u.refusesRollingUpgrade(u.Nodes[0])
			u.refusesEmptyVolume(u.Nodes[2])
			u.upgradeAllAtOnce()

			unique := []string{"event", "publish", "t", "sync", "--id", "user-17", "--unique", "unfinished"}
			u.mustRun("topic", "create", "t")
			u.mustRun(unique...) // It needs level 9.
			u.reports(u.Nodes[0], `"upgrade":"pending"`)

			u.switchTo(proctest.BuildRelease(t, release), u.Nodes...)
			u.reports(u.Nodes[0], `"upgrade":"finalized"`)
			u.switchTo(binary, u.Nodes...)
			u.mustRun("cluster", "finalize", "--yes")
			if got := u.mustRun("kv", "get", "k"); !strings.Contains(got, "acknowledged") {
				t.Errorf("the key is %q", got)
			}
		})
	}
}

// Such a cluster cannot decode the heartbeat, and so never reports its level.
func TestNewNodeRefusesAClusterWithPositionalMessages(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	u := startRelease(t, 1, level4)
	added, err := u.Add()
	if err != nil {
		t.Fatal(err)
	}
	u.exitsWithBothWays(added)
}

// runOld runs a command of the cluster's release.
func (u *upgrading) runOld(args ...string) {
	u.t.Helper()
	if a := run(u.t, time.Minute, "", u.old, append([]string{"--endpoints", u.Endpoints()}, args...)...); a.code != 0 {
		u.t.Fatalf("%q: %+v", args, a)
	}
}

// exitsWithBothWays starts a stopped node with the current binary, which must name both ways to
// upgrade and exit.
func (u *upgrading) exitsWithBothWays(n *localcluster.Node) {
	u.t.Helper()
	_, args := n.Command()
	u.wantFailure(run(u.t, time.Minute, "", binary, args...), "almanac cluster finalize", "stop all nodes")
}

func (u *upgrading) refusesRollingUpgrade(n *localcluster.Node) {
	u.t.Helper()
	u.Terminate(n)
	before := filesIn(u.t, n.Dir)
	u.exitsWithBothWays(n)
	if !maps.Equal(before, filesIn(u.t, n.Dir)) {
		u.t.Errorf("the refused upgrade has changed the files in %s", n.Dir)
	}
	u.switchTo(u.old, n)
	u.runOld("kv", "put", "after", "the refusal")
}

// refusesEmptyVolume checks that a new node does not serve the cluster, not even at its second
// start, and that the cluster's release can take over its directory.
func (u *upgrading) refusesEmptyVolume(n *localcluster.Node) {
	u.t.Helper()
	lost := u.idOf(n)
	u.loseVolume(n)
	u.exitsWithBothWays(n)
	u.exitsWithBothWays(n)
	u.switchTo(u.old, n)
	u.awaitReplacement(lost)
}

func (u *upgrading) loseVolume(n *localcluster.Node) {
	u.t.Helper()
	u.Kill(n, "it loses its disk")
	if err := os.RemoveAll(n.Dir); err != nil {
		u.t.Fatal(err)
	}
}

// awaitReplacement waits until the cluster has repaired the ranges of a lost node, and removed it.
func (u *upgrading) awaitReplacement(lost string) {
	u.t.Helper()
	poll.True(u.t, "the removal of node "+lost, func() bool {
		a := run(u.t, time.Minute, "", u.old, "--endpoints", u.Endpoints(), "cluster", "nodes", "-o", "json")
		return a.code == 0 && strings.Count(a.out, `"node_id":`) == len(u.Nodes) && !strings.Contains(a.out, `"node_id":`+lost+",")
	})
}

func (u *upgrading) upgradeAllAtOnce() {
	u.t.Helper()
	for _, n := range u.Nodes {
		u.Terminate(n)
		runs(n, binary)
	}
	alone := u.Nodes[0]
	before := filesIn(u.t, alone.Dir)
	u.Restart(alone)
	poll.True(u.t, "the first node to wait", func() bool {
		return strings.Contains(alone.LogTail(4000), "waiting for a majority")
	})
	if !maps.Equal(before, filesIn(u.t, alone.Dir)) {
		u.t.Errorf("a node without a majority has changed the files in %s", alone.Dir)
	}
	for _, n := range u.Nodes[1:] {
		u.Restart(n)
	}
	u.Healthy(len(u.Nodes))
}

// The new node joins while the last release leads the system range, and can still be rolled back.
func TestVolumeIsReplacedDuringAnUpgrade(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	u := startOldCluster(t, 3)
	u.mustRun("kv", "put", "k", "acknowledged")
	replaced := u.Nodes[2]
	lost := u.idOf(replaced)
	u.loseVolume(replaced)
	u.switchTo(binary, replaced)
	u.awaitReplacement(lost)
	for _, program := range []string{binary, u.old} { // Its directory no longer makes it wait or exit.
		u.switchTo(program, replaced)
		if a := u.through(replaced, "kv", "get", "k"); !strings.Contains(a.out, "acknowledged") {
			t.Errorf("the new node returns %+v", a)
		}
	}
	u.switchTo(binary, u.Nodes...)
	u.mustRun("cluster", "finalize", "--yes")
}
