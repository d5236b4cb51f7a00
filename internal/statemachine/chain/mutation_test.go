package chain

import (
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/test/mutation"
)

// TestMutationsAreDetected checks that the random schedules detect each injected bug. With
// -schedules it reports how many schedules detect each one.
func TestMutationsAreDetected(t *testing.T) {
	if !mutation.Built {
		t.Skip(mutation.NotBuilt)
	}
	defer mutation.Set()
	for name, bug := range map[string]mutation.Bug{
		"epoch unchecked":        mutation.ChainEpochUnchecked,
		"fence not saved":        mutation.ChainFenceNotSaved,
		"head keeps its term":    mutation.ChainHeadKeepsTerm,
		"forwards unverified":    mutation.ChainForwardUnverified,
		"not truncated":          mutation.ChainNotTruncated,
		"commits on own save":    mutation.ChainCommitsOnOwnSave,
		"tail answers early":     mutation.ChainTailRespondsEarly,
		"tail without a lease":   mutation.ChainTailWithoutLease,
		"lease of an old report": mutation.ChainLeaseOfOldReport,

		"joining replica as head":         mutation.JoinAsHead,
		"joining replica serves":          mutation.JoinedServes,
		"new head in the old term":        mutation.HeadKeepsTerm,
		"lease not waited for":            mutation.LeaseNotWaited,
		"lease granted beside a removal":  mutation.GrantWhileRemoving,
		"lease for a replica left behind": mutation.GrantToStale,
		"record of an earlier placement":  mutation.StalePlacement,
		"epoch reported before it begins": mutation.EpochNotBegun,
	} {
		t.Run(name, func(t *testing.T) {
			mutation.Set(bug)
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
