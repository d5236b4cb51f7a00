package chain

import (
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/plant"
)

// TestPlantedBugs checks that the random schedules detect each injected bug. With -schedules it
// reports how many schedules detect each one.
func TestPlantedBugs(t *testing.T) {
	if !plant.Built {
		t.Skip("needs the build tag plant")
	}
	defer plant.Set()
	for name, bug := range map[string]plant.Bug{
		"epoch unchecked":        plant.ChainEpochUnchecked,
		"fence not saved":        plant.ChainFenceNotSaved,
		"head keeps its term":    plant.ChainHeadKeepsTerm,
		"forwards unverified":    plant.ChainForwardUnverified,
		"not truncated":          plant.ChainNotTruncated,
		"commits on own save":    plant.ChainCommitsOnOwnSave,
		"tail answers early":     plant.ChainTailAnswersEarly,
		"tail without a lease":   plant.ChainTailWithoutLease,
		"lease of an old report": plant.ChainLeaseOfOldReport,

		"joining replica as head":         plant.JoinAsHead,
		"joining replica serves":          plant.JoinedServes,
		"new head in the old term":        plant.HeadKeepsTerm,
		"lease not waited for":            plant.LeaseNotWaited,
		"lease granted beside a removal":  plant.GrantWhileRemoving,
		"lease for a replica left behind": plant.GrantToStale,
		"record of an earlier placement":  plant.StalePlacement,
		"epoch reported before it begins": plant.EpochNotBegun,
	} {
		t.Run(name, func(t *testing.T) {
			plant.Set(bug)
			if *schedules > 0 {
				found, began := 0, time.Now()
				for i := range uint64(*schedules) {
					if _, wrong := run(*firstSeed+i, nil); wrong != "" {
						found++
					}
				}
				t.Logf("%d of %d schedules find it, one each %v",
					found, *schedules, (time.Since(began) / time.Duration(max(1, found))).Round(time.Millisecond))
				return
			}
			for seed := range uint64(100_000) {
				if _, wrong := run(seed+1, nil); wrong != "" {
					t.Logf("seed %d: %.300s", seed+1, wrong)
					return
				}
			}
			t.Error("not found")
		})
	}
}
