package simtest

import (
	"fmt"
	"math/rand/v2"
	"strings"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/command"
)

// A workload is a kind of run that the search repeats.
type workload struct {
	name string
	// share is the workload's part of the search's CPU time, relative to the other workloads.
	share int
	// draw returns the arguments with which the test binary simulates one cluster.
	draw func(seed uint64, r *rand.Rand) []string
}

// The workloads with jobs have larger shares, because their checks are the strictest.
var workloads = []workload{
	configured("basic", 2, func(*rand.Rand) Config { return Config{} }),
	configured("jobs", 4, func(r *rand.Rand) Config { return Config{Jobs: drawJobFaults(r)} }),
	configured("keyed-jobs", 3, func(r *rand.Rand) Config { return Config{Jobs: drawJobFaults(r), Keyed: true} }),
	configured("limited-jobs", 3, func(r *rand.Rand) Config { return Config{Jobs: drawJobFaults(r), Limited: true} }),
	configured("workflows", 1, func(*rand.Rand) Config { return Config{Workflows: true} }),
	configured("growth", 1, func(r *rand.Rand) Config {
		if oneIn(r, 5) { // A topic splits only after a minute.
			return Config{Grow: true, Faults: 80 * time.Second}
		}
		return Config{Grow: true}
	}),
	configured("upgrades", 1, func(r *rand.Rand) Config {
		return Config{Level: command.MinLevel, Upgrade: !oneIn(r, 4), Grow: oneIn(r, 4)}
	}),
	configured("transfers", 1, func(r *rand.Rand) Config {
		return Config{Transfers: true, Faults: 20 * time.Second, Protocol: drawProtocol(r)}
	}),
	configured("backups", 1, func(r *rand.Rand) Config {
		return Config{Backups: true, Transfers: true, Faults: 20 * time.Second, Protocol: drawProtocol(r)}
	}),
	configured("switches", 1, func(r *rand.Rand) Config {
		return Config{Switch: true, Protocol: base.ProtocolChain, Transfers: oneIn(r, 2)}
	}),
	configured("merges", 1, func(r *rand.Rand) Config {
		cfg := Config{Merges: true, Faults: 20 * time.Second, Protocol: base.ProtocolRaft, Switch: oneIn(r, 16)}
		if oneIn(r, 16) {
			cfg.Leases = true
			return cfg
		}
		cfg.Transfers = oneIn(r, 5)
		cfg.Watches = oneIn(r, 4)
		cfg.Backups = oneIn(r, 7)
		return cfg
	}),
	configured("watches", 1, func(r *rand.Rand) Config {
		return Config{
			Watches: true, Faults: 12 * time.Second,
			Transfers: oneIn(r, 2), Grow: oneIn(r, 4), Backups: oneIn(r, 6), Switch: oneIn(r, 6),
		}
	}),
	configured("leases", 1, func(r *rand.Rand) Config {
		return Config{Leases: true, Faults: 20 * time.Second, Grow: oneIn(r, 4)}
	}),
	configured("lost-disks", 1, func(*rand.Rand) Config { return Config{LoseDisks: true, Faults: 20 * time.Second} }),
	configured("corruption", 1, func(r *rand.Rand) Config {
		cfg := pick(r, corruptedClusters...)
		cfg.Damage = true
		cfg.Faults = 20 * time.Second
		return cfg
	}),
	selected("salvage", func(*rand.Rand) string { return "TestSalvageUnderFaults" }, "-salvages", "1"),
	selected("schedules", func(r *rand.Rand) string {
		return fmt.Sprintf("TestSchedulesUnderFaults/%v-%d-nodes", drawProtocol(r), pick(r, 3, 5))
	}),
	selected("sleep", func(*rand.Rand) string { return "TestSleepingRangesWakeForTheirDuties" }, "-sleeps", "1"),
	selected("lasting-faults", func(r *rand.Rand) string {
		return "TestLivenessUnderLastingFaults/" + pick(r, lastingFaults...).name
	}),
	selected("slow-disks", func(r *rand.Rand) string {
		return "TestSlowDisksOnAllNodes" + pick(r,
			"RunJobs",
			"ServeRequests/nodes=3,fsync=1.5s",
			"ServeRequests/nodes=5,fsync=2s",
			"ServeBusyReadsAndRenewals/nodes=5",
			"ElectLeaders/nodes=3,fsync=1.5s,crash",
			"ElectLeaders/nodes=5,fsync=700ms,freeze",
		)
	}),
	selected("oracle-failover", func(r *rand.Rand) string {
		return fmt.Sprintf("TestOracleFailoverWithAnExtendedWindow/%s/%s",
			pick(r, slowCommits...).name, pick(r, oracleLosses...).name)
	}),
}

// configured returns a workload whose runs the flag -seed selects.
func configured(name string, share int, draw func(*rand.Rand) Config) workload {
	return workload{name, share, func(seed uint64, r *rand.Rand) []string {
		cfg := draw(r)
		cfg.Seed = seed
		return seedFlags(cfg)
	}}
}

// selected returns a workload whose runs are tests or subtests that the flag -first seeds.
func selected(name string, draw func(*rand.Rand) string, flags ...string) workload {
	return workload{name, 1, func(seed uint64, r *rand.Rand) []string {
		pattern := "^" + strings.ReplaceAll(draw(r), "/", "$/^") + "$"
		return append([]string{"-test.run", pattern, "-first", fmt.Sprint(seed)}, flags...)
	}}
}

func pick[T any](r *rand.Rand, choices ...T) T { return choices[r.IntN(len(choices))] }

func oneIn(r *rand.Rand, n int) bool { return r.IntN(n) == 0 }

func drawJobFaults(r *rand.Rand) jobFaults {
	return pick(r, plannedChanges, changesAndCrashes, anyFaults)
}

func drawProtocol(r *rand.Rand) base.Protocol { return pick(r, base.ProtocolRaft, base.ProtocolChain) }
