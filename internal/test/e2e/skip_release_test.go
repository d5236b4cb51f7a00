//go:build e2e

package e2e

import (
	"slices"
	"testing"

	"github.com/almanacdb/almanac/internal/test/proctest"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// TestUpgradeSkipsARelease follows both ways of "Skip a release" in docs/operating/upgrades.md,
// under load. One finalization must enable the features of both upgrades.
func TestUpgradeSkipsARelease(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	for name, upgrade := range map[string]func(*upgrading){
		"without downtime": (*upgrading).upgradeToEachRelease,
		"with downtime":    (*upgrading).upgradeAllAtOnce,
	} {
		t.Run(name, func(t *testing.T) {
			u := startRelease(t, 3, level7)
			features := featuresByLevel(t)
			gated := slices.Concat(features[8], features[9])
			u.startLoad()
			u.works("before the upgrade")

			upgrade(u)
			u.reports(u.Nodes[0], `"upgrade":"pending"`)
			for _, command := range gated {
				u.wantFailure(u.cli(command...), "cluster finalize")
			}
			u.works("after the upgrade")

			u.mustRun("cluster", "finalize", "--yes")
			for _, command := range gated {
				u.mustRun(command...)
			}
			u.works("after the finalization")
			u.check()
		})
	}
}

func (u *upgrading) upgradeToEachRelease() {
	u.switchTo(proctest.BuildRelease(u.t, release), u.Nodes...)
	u.works("between the upgrades")
	u.switchTo(binary, u.Nodes...)
}

func (u *upgrading) upgradeAllAtOnce() {
	for _, n := range u.Nodes {
		u.Terminate(n)
	}
	for _, n := range u.Nodes {
		runs(n, binary)
		u.Restart(n)
	}
	u.Healthy(len(u.Nodes))
}
