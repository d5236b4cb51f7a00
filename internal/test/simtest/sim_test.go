package simtest

import (
	"cmp"
	"flag"
	"fmt"
	"os"
	"strings"
	"testing"
	"testing/cryptotest"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/test/tier"
)

var (
	oneSeed = flag.Uint64("seed", 0, "run this seed alone, with -v print its trace")
	seeds   = flag.Int("seeds", 0, "how many seeds to run")
	first   = flag.Uint64("first", 1, "the first seed")
	grow    = flag.Bool("grow", false, "all clusters grow, not only every sixth")
	simtime = flag.Duration("simtime", 0, "virtual time under faults, by seed")
	under   = flag.String("protocol", "",
		"how the keys replicate in all runs: raft or chain; by default the seed decides")
)

// configure returns the configuration of a run as the flags say.
func configure(seed uint64) Config {
	return Config{
		Seed: seed, Faults: *simtime, Grow: *grow, Protocol: chosen(), Transfers: *moves, Backups: *saves,
		Switch: *changes, Watches: *watching, Leases: *leasing, Merges: *merging,
	}
}

// chosen returns the protocol that the flags choose; 0 if they choose none.
func chosen() base.Protocol {
	for _, p := range [...]base.Protocol{base.ProtocolRaft, base.ProtocolChain} {
		if *under == p.String() {
			return p
		}
	}
	return 0
}

// With -seed or -search, TestMain runs nothing else.
func TestMain(m *testing.M) {
	flag.Parse()
	tier.MostlyComputing()
	// runs are shorter than the minutes of real clusters
	command.RequestWindow, command.HistoryKept = 5*time.Second, 6*time.Second
	if flag.Lookup("test.run").Value.String() == "" {
		switch {
		case *oneSeed != 0:
			_ = flag.Set("test.run", "^TestSeeds$")
		case *search != 0:
			_ = flag.Set("test.run", "^TestSearch$")
		}
	}
	os.Exit(m.Run())
}

// simulate runs one seed. The product's randomness depends on the seed too.
func simulate(t *testing.T, cfg Config) (res Result) {
	t.Helper()
	t.Run(fmt.Sprintf("seed=%d", cfg.Seed), func(t *testing.T) {
		cryptotest.SetGlobalRandom(t, cfg.Seed)
		res = Run(cfg)
		t.Logf("%v, %d violations", &res.Counts, len(res.Violations))
	})
	return res
}

// replay returns the command that runs a configuration again.
func replay(cfg Config) string {
	s := fmt.Sprintf("go test ./internal/test/simtest -seed %d", cfg.Seed)
	if cfg.Grow {
		s += " -grow"
	}
	if cfg.Transfers {
		s += " -moves"
	}
	if cfg.Backups {
		s += " -saves"
	}
	if cfg.Switch {
		s += " -changes"
	}
	if cfg.Merges {
		s += " -merging"
	}
	if cfg.Watches {
		s += " -watching"
	}
	if cfg.Leases {
		s += " -leasing"
	}
	if cfg.Protocol != 0 {
		s += " -protocol " + cfg.Protocol.String()
	}
	if cfg.Faults != 0 {
		s += fmt.Sprintf(" -simtime %v", cfg.Faults)
	}
	return s
}

// told is how many lines of the trace a report contains.
const told = 100

func report(t *testing.T, cfg Config, res Result) {
	t.Helper()
	if len(res.Violations) > 0 {
		t.Error(story(cfg, res))
	}
}

// story describes a violation: what it is, how to repeat it, and what happened before.
func story(cfg Config, res Result) string {
	tail := res.Tail[max(0, len(res.Tail)-told):]
	return fmt.Sprintf("seed %d: %s\nreplay: %s\nwith the whole trace: %[3]s -v\nthe last that happened:\n%s",
		cfg.Seed, strings.Join(res.Violations, "\n"), replay(cfg), strings.Join(tail, "\n"))
}

func TestSeeds(t *testing.T) {
	if *oneSeed != 0 {
		cfg := configure(*oneSeed)
		if testing.Verbose() {
			cfg.Trace = func(s string) { fmt.Fprintln(os.Stdout, s) }
		}
		res := simulate(t, cfg)
		t.Logf("%+v", res.Counts)
		report(t, cfg, res)
		return
	}
	var sum found
	for i := range cmp.Or(*seeds, tier.Size(t, 2, 12)) {
		cfg := configure(*first + uint64(i))
		res := simulate(t, cfg)
		sum.add(&res)
		report(t, cfg, res)
		if t.Failed() {
			return
		}
	}
	sum.enough(t)
}

// Two runs with the same seed are bit-for-bit identical.
func TestDeterministic(t *testing.T) {
	tier.Long(t)
	for _, seed := range [...]uint64{501, 503} { // the second has chains
		cfg := Config{Seed: seed, Faults: 15 * time.Second}
		a, b := simulate(t, cfg), simulate(t, cfg)
		if a.Hash != b.Hash || a.Counts != b.Counts {
			t.Errorf("seed %d: %x, %+v\nthen %x, %+v", seed, a.Hash, a.Counts, b.Hash, b.Counts)
		}
		cfg.Seed += 1000
		if c := simulate(t, cfg); c.Hash == a.Hash {
			t.Errorf("seeds %d and %d have the same trace", seed, cfg.Seed)
		}
	}
}
