package simtest

import (
	"cmp"
	"flag"
	"fmt"
	"os"
	"reflect"
	"strings"
	"testing"
	"testing/cryptotest"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/test/tier"
)

var (
	oneSeed   = flag.Uint64("seed", 0, "run this seed alone, with -v print its trace")
	seeds     = flag.Int("seeds", 0, "how many seeds to run")
	first     = flag.Uint64("first", 1, "the first seed")
	grow      = flag.Bool("grow", false, "all clusters grow, not only every sixth")
	simtime   = flag.Duration("simtime", 0, "virtual time under faults, by seed")
	nodeCount = flag.Int("nodes", 0, "how many nodes the seed given by -seed has; by default the seed decides")
	damage    = flag.Bool("damage", false, "that seed makes blocks of the state stores unreadable")
	losing    = flag.Bool("losing", false, "nodes of that seed often lose their disks")
	under     = tier.ProtocolFlag("",
		"how the keys replicate in all runs: raft or chain; by default the seed decides")
)

// configure returns the configuration of a run as the flags say.
func configure(seed uint64) Config {
	return Config{
		Seed: seed, Faults: *simtime, Grow: *grow, Protocol: chosen(), Transfers: *moves, Backups: *saves,
		Switch: *changes, Watches: *watching, Leases: *leasing, Merges: *merging, Jobs: jobFaults(*working),
		Keyed: *keyed, Limited: *limited, Workflows: *stepping, Nodes: *nodeCount, Damage: *damage, LoseDisks: *losing,
		Level: uint32(*startLevel), Upgrade: *upgrading,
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
		case *searchTime != 0:
			_ = flag.Set("test.run", "^TestSearch$")
		}
	}
	os.Exit(m.Run())
}

// simulate runs one seed with the usual faults.
func simulate(t *testing.T, cfg Config) Result {
	t.Helper()
	return simulateWith(t, cfg, Run)
}

// simulateWith runs one seed, on which the product's randomness depends too. With -v, it prints the
// trace of the seed that -seed names.
func simulateWith(t *testing.T, cfg Config, run func(Config) Result) (res Result) {
	t.Helper()
	if cfg.Seed == *oneSeed && testing.Verbose() {
		cfg.Trace = func(s string) { fmt.Fprintln(os.Stdout, s) }
	}
	t.Run(fmt.Sprintf("seed=%d", cfg.Seed), func(t *testing.T) {
		cryptotest.SetGlobalRandom(t, cfg.Seed)
		res = run(cfg)
		t.Logf("%v, %d violations", &res.Counts, len(res.Violations))
	})
	return res
}

// replay returns the command that runs a configuration again. If flags cannot express the
// configuration, the command repeats the whole test.
func replay(t *testing.T, cfg Config) string {
	byFlags := Config{
		Seed: cfg.Seed, Faults: cfg.Faults, Grow: cfg.Grow, Protocol: cfg.Protocol, Transfers: cfg.Transfers,
		Backups: cfg.Backups, Switch: cfg.Switch, Watches: cfg.Watches, Leases: cfg.Leases, Merges: cfg.Merges,
		Jobs: cfg.Jobs, Keyed: cfg.Keyed, Limited: cfg.Limited, Workflows: cfg.Workflows, Nodes: cfg.Nodes,
		Damage: cfg.Damage, LoseDisks: cfg.LoseDisks, Level: cfg.Level, Upgrade: cfg.Upgrade,
	}
	if !reflect.DeepEqual(cfg, byFlags) {
		if cfg.Seed == *oneSeed {
			return tier.ReplayCommand(t)
		}
		return fmt.Sprintf("%s -seed %d", tier.ReplayCommand(t), cfg.Seed)
	}
	return goTest(seedFlags(cfg))
}

// seedFlags is the inverse of configure.
func seedFlags(cfg Config) []string {
	args := []string{"-seed", fmt.Sprint(cfg.Seed)}
	for _, f := range []struct {
		name  string
		value any
	}{
		{"-grow", cfg.Grow}, {"-moves", cfg.Transfers}, {"-saves", cfg.Backups}, {"-changes", cfg.Switch},
		{"-merging", cfg.Merges}, {"-watching", cfg.Watches}, {"-leasing", cfg.Leases}, {"-stepping", cfg.Workflows},
		{"-working", cfg.Jobs}, {"-keyed", cfg.Keyed}, {"-limited", cfg.Limited}, {"-damage", cfg.Damage},
		{"-losing", cfg.LoseDisks}, {"-upgrading", cfg.Upgrade}, {"-level", cfg.Level}, {"-nodes", cfg.Nodes},
		{"-protocol", cfg.Protocol}, {"-simtime", cfg.Faults},
	} {
		if f.value == true {
			args = append(args, f.name)
		} else if !reflect.ValueOf(f.value).IsZero() {
			args = append(args, f.name, fmt.Sprint(f.value))
		}
	}
	return args
}

// goTest returns the shell command that runs this package's tests with the given arguments.
func goTest(args []string) string {
	command := "go test ./internal/test/simtest"
	for _, a := range args {
		command += " " + fault.ShellQuote(a)
	}
	return command
}

// told is how many lines of the trace a report contains.
const told = 100

func report(t *testing.T, cfg Config, res Result) {
	t.Helper()
	if len(res.Violations) > 0 {
		t.Error(story(t, cfg, res))
	}
}

// story describes a violation: what it is, how to repeat it, and what happened before.
func story(t *testing.T, cfg Config, res Result) string {
	tail := res.Tail[max(0, len(res.Tail)-told):]
	return fmt.Sprintf("seed %d: %s\nreplay: %s\nwith the whole trace: %[3]s -v\nthe last that happened:\n%s",
		cfg.Seed, strings.Join(res.Violations, "\n"), replay(t, cfg), strings.Join(tail, "\n"))
}

// A command that omitted a setting would replay another run, which might pass.
func TestReplayCommandReflectsEverySetting(t *testing.T) {
	plain := replay(t, Config{})
	for field := range reflect.TypeFor[Config]().Fields() {
		var cfg Config
		switch v := reflect.ValueOf(&cfg).Elem().FieldByIndex(field.Index); {
		case v.Kind() == reflect.Bool:
			v.SetBool(true)
		case v.Kind() == reflect.Pointer:
			v.Set(reflect.New(field.Type.Elem()))
		case v.CanInt():
			v.SetInt(1)
		case v.CanUint():
			v.SetUint(1)
		default: // Dir and Trace do not affect the run
			continue
		}
		if replay(t, cfg) == plain {
			t.Errorf("the command ignores %s", field.Name)
		}
	}
}

func TestSeeds(t *testing.T) {
	if *oneSeed != 0 {
		cfg := configure(*oneSeed)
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
