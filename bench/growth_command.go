package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"os"
	"os/exec"
	"slices"
	"strings"
	"syscall"
	"time"

	"github.com/almanacdb/almanac/internal/harness/localcluster"
)

const growthCommand = "growth"

// cappedCommand is a benchmark with capped links. It runs as two processes. The parent builds the
// programs, which may need the machine's network. The child measures in a network namespace of its
// own.
type cappedCommand struct {
	workloads        []string
	repeat           int
	warmup, duration time.Duration
	run              func(*growth, context.Context) error
	table, chart     func(*growthResults) string
}

var cappedCommands = map[string]cappedCommand{
	growthCommand: {
		workloads: growthWorkloads, repeat: 3, warmup: growthWarmup, duration: growthDuration,
		run: (*growth).run, table: (*growthResults).markdown, chart: (*growthResults).chart,
	},
	saturationCommand: {
		workloads: saturationWorkloads, repeat: 1, warmup: saturationWarmup, duration: saturationDuration,
		run: allSaturationLoads.run, table: (*growthResults).saturationTable, chart: (*growthResults).saturationChart,
	},
	headlineOverloadCommand: {
		workloads: []string{"puts", "etcd"}, repeat: 1, warmup: saturationWarmup, duration: saturationDuration,
		run: headlineOverloadLoads.run, table: (*growthResults).overloadFigures,
	},
}

// The parent passes these environment variables to the child.
const (
	growthDirVar     = "ALMANAC_GROWTH_DIR"
	growthAlmanacVar = "ALMANAC_GROWTH_ALMANAC"
	growthEtcdVar    = "ALMANAC_GROWTH_ETCD"
)

var growthWorkloads = []string{"puts", "jobs", "reads", "traffic", "etcd"}

// growthSettings are the values of the command's flags.
type growthSettings struct {
	settings
	chart string
}

// parseGrowth parses the name of one of cappedCommands, and its flags.
func parseGrowth(args []string, w io.Writer) (*growthSettings, error) {
	s, command := &growthSettings{}, cappedCommands[args[0]]
	all := strings.Join(command.workloads, ",")
	flags := flag.NewFlagSet("bench "+args[0], flag.ContinueOnError)
	flags.SetOutput(w)
	only := flags.String("only", all, "comma-separated workloads to run")
	if command.chart != nil {
		flags.StringVar(&s.chart, "chart", "", "draw the results into this SVG file")
	}
	flags.IntVar(&s.repeat, "repeat", command.repeat, "number of runs with each number of clients; the tables show medians")
	flags.DurationVar(&s.duration, "duration", command.duration, "how long each load is measured")
	flags.DurationVar(&s.warmup, "warmup", command.warmup, "how long each load runs before it is measured")
	if err := flags.Parse(args[1:]); err != nil {
		return nil, err
	}
	if flags.NArg() > 0 {
		return nil, fmt.Errorf("unexpected argument %q: %s accepts only flags", flags.Arg(0), flags.Name())
	}
	if s.repeat < 1 || s.duration <= 0 || s.warmup <= 0 {
		return nil, errors.New("-repeat, -duration and -warmup must be positive")
	}
	s.only = strings.Split(*only, ",")
	for _, name := range s.only {
		if !slices.Contains(command.workloads, name) {
			return nil, fmt.Errorf("unknown workload %q; valid workloads are %s", name, all)
		}
	}
	return s, nil
}

func runGrowth(ctx context.Context, args []string, out, errOut io.Writer) error {
	s, err := parseGrowth(args, errOut)
	if err != nil {
		return err
	}
	if err := localcluster.CheckNetworkSupport(); err != nil {
		return fmt.Errorf("cannot cap the links of the nodes: %w", err)
	}
	b := newBench(s.settings, errOut)
	b.dir = os.Getenv(growthDirVar)
	if b.dir == "" {
		return b.growthParent(ctx, args, out)
	}
	b.programs = programs{almanac: os.Getenv(growthAlmanacVar), etcd: os.Getenv(growthEtcdVar)}
	return b.growthChild(ctx, cappedCommands[args[0]], s.chart, out)
}

func (b *bench) growthParent(ctx context.Context, args []string, out io.Writer) error {
	defer b.cleanUp()
	if err := b.prepare(ctx); err != nil {
		return err
	}
	fmt.Fprint(out, growthHeading(b.origin, b.settings))
	return b.runInNamespace(ctx, args, out)
}

// runInNamespace runs one of cappedCommands as a child process, with the programs that b has built.
func (b *bench) runInNamespace(ctx context.Context, args []string, out io.Writer) error {
	child := exec.CommandContext(ctx, "/proc/self/exe", args...)
	child.Env = append(os.Environ(),
		growthDirVar+"="+b.dir, growthAlmanacVar+"="+b.programs.almanac, growthEtcdVar+"="+b.programs.etcd,
		"NO_PROXY=*") // no proxy is reachable from the namespace
	child.Stdout, child.Stderr = out, b.log
	child.SysProcAttr = localcluster.Attributes()
	child.SysProcAttr.Cloneflags = syscall.CLONE_NEWNET
	// The child must stop its nodes before their directories can be removed.
	child.Cancel = func() error { return child.Process.Signal(syscall.SIGTERM) }
	child.WaitDelay = requestTimeout
	if err := child.Run(); err != nil {
		return fmt.Errorf("measuring in a new network namespace: %w", err)
	}
	return nil
}

func (b *bench) growthChild(ctx context.Context, command cappedCommand, chart string, out io.Writer) error {
	network, err := localcluster.NewNetwork(grownNodes)
	if err != nil {
		return err
	}
	g := &growth{bench: b, network: network}
	err = command.run(g, ctx)
	fmt.Fprint(out, command.table(&g.results)) // a late failure must not lose the earlier results
	if err != nil || chart == "" {
		return err
	}
	return os.WriteFile(chart, []byte(command.chart(&g.results)), 0o644)
}
