// Bench runs the same workloads against Almanac and other systems on this machine, one system at a
// time, and prints a comparison table. This command defines the comparisons and their targets.
// Package internal/harness/workload generates the load.
//
//	cd bench && go run .                          # all without capped links; takes hours
//	cd bench && go run . -only put,get -repeat 1
//	cd bench && go run . -only failover -n 5
//	cd bench && go run . -against HEAD~1 -only put # check the last commit for regressions
//	cd bench && go run . headline                 # the main results; needs root
//	cd bench && go run . growth                   # 3 to 7 nodes with capped links; needs root
//	cd bench && go run . saturation               # ever more callers on capped links; needs root
//
// Each system runs as three processes on the loopback address, with its data on the same disk.
// It acknowledges a write after a quorum has fsynced it.
package main

import (
	"cmp"
	"context"
	"errors"
	"flag"
	"fmt"
	"io"
	"os"
	"os/signal"
	"path/filepath"
	"slices"
	"strconv"
	"strings"
	"sync"
	"syscall"
	"time"

	"github.com/almanacdb/almanac/internal/harness/workload"
)

func main() {
	ctx, cancel := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	err := run(ctx, os.Args[1:], os.Stdout, os.Stderr)
	if ctx.Err() != nil {
		err = errors.New("interrupted")
	}
	cancel()
	if errors.Is(err, flag.ErrHelp) {
		return
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, "error:", err)
		os.Exit(1)
	}
}

// settings are the values of the flags.
type settings struct {
	only             []string
	against          string
	output           string
	dir              string
	repeat           int
	duration, warmup time.Duration
	settle           time.Duration
	kills            int
	pending          int64
	backlog          int64
	backlogTime      time.Duration
	schedules        int64
	idle             time.Duration
}

func parse(args []string, p *plan, w io.Writer) (*settings, error) {
	s := &settings{}
	flags := flag.NewFlagSet("bench", flag.ContinueOnError)
	flags.SetOutput(w)
	flags.Usage = func() {
		fmt.Fprintln(w, "Usage: bench [flags]")
		fmt.Fprintf(w, "       bench %s [flags], for the main results\n", headlineCommand)
		fmt.Fprintf(w, "       bench %s|%s [flags], for a cluster with capped links\n", growthCommand, saturationCommand)
		flags.PrintDefaults()
	}
	only := flags.String("only", "", "comma-separated workloads to run: "+strings.Join(p.workloads(), ", "))
	flags.StringVar(&s.against, "against", "",
		"compare with Almanac built from this commit, instead of with other systems")
	flags.StringVar(&s.output, "o", "markdown", "output format: markdown or json")
	flags.StringVar(&s.dir, "dir", "", "store data under this directory (default: the system's temporary directory)")
	flags.IntVar(&s.repeat, "repeat", 3, "number of times to run each comparison; the table shows medians")
	flags.DurationVar(&s.duration, "duration", 5*time.Second, "how long each load is measured")
	flags.DurationVar(&s.warmup, "warmup", 2*time.Second, "how long each load runs before it is measured")
	flags.DurationVar(&s.settle, "pause", time.Second, "how long to wait before each load")
	flags.IntVar(&s.kills, "n", 50,
		"number of kills of each leader (failover, delivery-outage), or of replica outages (chain-failover)")
	flags.Int64Var(&s.pending, "pending", 1_000_000, "number of events in the pending workload")
	flags.Int64Var(&s.backlog, "backlog", 3_000_000,
		"number of events in a backlog; in the backlog workload, a third as many then fall due at the same instant")
	flags.DurationVar(&s.backlogTime, "backlog-time", 10*time.Minute,
		"time limit for scheduling the backlog, and for consuming the burst; a slow system gets fewer events")
	flags.Int64Var(&s.schedules, "schedules", 100_000,
		"number of schedules in the schedules workload; a tenth of them fire at the same instant")
	flags.DurationVar(&s.idle, "idle", 30*time.Second,
		"how long nodes stay idle before their memory and CPU use is measured (pending, idle; schedules: 10s at most)")
	if err := flags.Parse(args); err != nil {
		return nil, err
	}
	if *only != "" {
		s.only = strings.Split(*only, ",")
	}
	switch {
	case flags.NArg() > 0:
		return nil, fmt.Errorf("unexpected argument %q: bench accepts only flags", flags.Arg(0))
	case s.output != "markdown" && s.output != "json":
		return nil, fmt.Errorf("-o must be markdown or json, not %q", s.output)
	case s.repeat < 1:
		return nil, errors.New("-repeat must be at least 1")
	case s.kills < 1 || s.pending < 1 || s.idle < 0:
		return nil, errors.New("-n and -pending must be at least 1, and -idle must not be negative")
	case s.backlog < 10 || s.backlogTime <= 0:
		return nil, errors.New("-backlog must be at least 10, and -backlog-time must be positive")
	case s.schedules < 10:
		return nil, errors.New("-schedules must be at least 10")
	case s.duration <= 0 || s.warmup < 0 || s.settle < 0:
		return nil, errors.New("-duration must be positive, and -warmup and -pause must not be negative")
	}
	return s, nil
}

func run(ctx context.Context, args []string, out, errOut io.Writer) error {
	if len(args) > 0 && cappedCommands[args[0]].run != nil {
		return runGrowth(ctx, args, out, errOut)
	}
	if len(args) > 0 && args[0] == headlineCommand {
		return runHeadline(ctx, args[1:], out, errOut)
	}
	p := newPlan()
	s, err := parse(args, p, errOut)
	if err != nil {
		return err
	}
	if s.against != "" {
		p = p.againstEarlier()
	}
	if p, err = p.only(s.only); err != nil {
		return err
	}
	b := newBench(*s, errOut)
	defer b.cleanUp()
	if err := b.prepare(ctx); err != nil {
		return err
	}
	if err := b.runPhases(ctx, p.phases); err != nil {
		return err
	}
	r := report{
		Origin: b.origin, Repeat: s.repeat, Duration: s.duration.String(), Warmup: s.warmup.String(),
		Kills: s.kills, Pending: s.pending, Schedules: s.schedules, Idle: s.idle.String(),
	}
	for _, row := range p.rows {
		r.Rows = append(r.Rows, b.evaluate(row))
	}
	write := r.markdown
	if s.output == "json" {
		write = r.json
	}
	if err := write(out); err != nil {
		return err
	}
	return b.failure()
}

// bench holds the settings and the collected results of one benchmark run.
type bench struct {
	together bool // see phase.together
	settings
	root     string // the top folder of the repository
	dir      string // a temporary directory for the programs and their data
	log      io.Writer
	programs programs
	origin   origin
	syncs    sample // fdatasyncs per second, measured before each round
	samples  map[ref]sample
	failed   map[*measure]error
}

func newBench(s settings, log io.Writer) *bench {
	return &bench{settings: s, log: log, samples: make(map[ref]sample), failed: make(map[*measure]error)}
}

// prepare builds the programs, and records their origin. The caller must call cleanUp even if it
// fails.
func (b *bench) prepare(ctx context.Context) (err error) {
	b.dir, err = os.MkdirTemp(b.settings.dir, "almanac-bench-")
	if err != nil {
		return err
	}
	if err := os.Chmod(b.dir, 0o755); err != nil { // PostgreSQL may run as another user
		return err
	}
	b.root, err = sourceRoot(ctx)
	if err != nil {
		return err
	}
	b.origin, err = describeOrigin(ctx, b.root)
	if err != nil {
		return err
	}
	b.logf("building")
	if b.against != "" {
		b.origin.Peers = []string{"commit " + b.against}
		b.programs, err = buildAgainst(ctx, b.root, b.against, b.dir)
		return err
	}
	b.programs, err = build(ctx, b.root, b.dir)
	if err != nil {
		return err
	}
	b.origin.Peers, err = b.programs.versions(ctx)
	return err
}

func (b *bench) cleanUp() { _ = os.RemoveAll(b.dir) }

// runPhases records failed measurements, and continues after them.
func (b *bench) runPhases(ctx context.Context, phases []phase) error {
	for _, ph := range phases {
		if err := b.phase(ctx, ph); err != nil {
			return err
		}
	}
	b.origin.Fdatasyncs = newValue(b.syncs)
	return nil
}

// failure returns an error if any measurement has failed.
func (b *bench) failure() error {
	if len(b.failed) > 0 {
		return fmt.Errorf("%d measurements failed", len(b.failed))
	}
	return nil
}

func (b *bench) logf(format string, args ...any) {
	fmt.Fprintf(b.log, time.Now().Format("15:04:05 ")+format+"\n", args...)
}

// phase runs the measures of ph, alternating between the systems unless they run together.
func (b *bench) phase(ctx context.Context, ph phase) error {
	repeat := b.repeat
	if ph.once {
		repeat = 1
	}
	rounds := slices.Collect(slices.Chunk(ph.systems(), 1))
	if b.together = ph.together; ph.together {
		rounds = [][]system{ph.systems()}
	}
	for n := range repeat {
		for _, systems := range rounds {
			syncs, err := measureSyncs(b.dir, time.Second/2)
			if err != nil {
				return err
			}
			b.syncs = append(b.syncs, syncs)
			b.logf("%s, %d of %d: %s, with %s fdatasyncs a second", ph.name, n+1, repeat, systems, thousands(syncs))
			if err := b.runRound(ctx, ph, systems); err != nil {
				return err
			}
		}
	}
	return nil
}

// runRound starts a new cluster for each of the systems, and runs each measure of ph on all of them
// concurrently. It records failed measurements, and returns an error only if the run was
// interrupted.
func (b *bench) runRound(ctx context.Context, ph phase, systems []system) error {
	dir := filepath.Join(b.dir, "data")
	defer os.RemoveAll(dir)
	clusters := make([]*cluster, len(systems))
	for i, s := range systems {
		c, err := b.programs.start(ctx, s, filepath.Join(dir, strconv.Itoa(i)))
		if err != nil {
			for _, m := range ph.measures {
				b.fail(m, err)
			}
			return ctx.Err()
		}
		defer c.stop()
		clusters[i] = c
	}
	for n := range ph.of(systems[0]) {
		if !pause(ctx, b.settle) {
			return ctx.Err()
		}
		found, failed := make([]figures, len(systems)), make([]error, len(systems))
		var all sync.WaitGroup
		for i, s := range systems {
			all.Go(func() { found[i], failed[i] = ph.of(s)[n].run(ctx, b, clusters[i]) })
		}
		all.Wait()
		if ctx.Err() != nil {
			return ctx.Err()
		}
		for i, s := range systems {
			b.record(ph.of(s)[n], found[i], failed[i])
		}
	}
	return nil
}

// record stores the results of a measurement, or its error.
func (b *bench) record(m *measure, found figures, err error) {
	if err != nil {
		b.fail(m, err)
		return
	}
	b.logf("  %s: %s", m, found)
	for name, v := range found {
		b.samples[m.as(name)] = append(b.samples[m.as(name)], v)
	}
}

// fixedRate returns rate when two systems run together, and 0 (unlimited) otherwise. They are
// compared by CPU time per operation, which would be higher for a system that completed fewer
// operations. Both therefore get the same rate, which callers choose to use about half a core each.
func (b *bench) fixedRate(rate float64) float64 {
	if !b.together {
		return 0
	}
	return rate
}

func (b *bench) fail(m *measure, err error) {
	b.logf("  %s FAILED: %v", m, err)
	if b.failed[m] == nil {
		b.failed[m] = err
	}
}

// drive runs a load and returns its throughput, its latencies and the servers' CPU time per
// operation. It fails if no operation completes, or if more than 1 % as many are rejected or fail.
func (b *bench) drive(ctx context.Context, c *cluster, l workload.Load) (figures, error) {
	t, cpu, err := b.runLoad(ctx, c, l)
	if err != nil {
		return nil, err
	}
	if t.Ops == 0 || (t.Errors+t.Rejected)*100 > t.Ops {
		return nil, fmt.Errorf("invalid measurement: %d operations completed, %d rejected, %d failed; first error: %v",
			t.Ops, t.Rejected, t.Errors, t.FirstError)
	}
	return figures{
		"rate":   t.PerSecond(),
		"p50":    t.Quantile(50).Seconds(),
		"p99":    t.Quantile(99).Seconds(),
		"cpu":    cpu.Seconds() / float64(t.Ops),
		"uneven": float64(slices.Max(t.OpsByClient)) / float64(max(1, slices.Min(t.OpsByClient))),
	}, nil
}

// runLoad runs a load with a warm-up. It also returns the CPU time that the servers used during the
// measured period.
func (b *bench) runLoad(ctx context.Context, c *cluster, l workload.Load) (workload.Tally, time.Duration, error) {
	var cpu time.Duration // Edge's two calls leave the difference of two readings here
	var failed error
	l.Warmup, l.Duration = b.warmup, b.duration
	l.OnMeasureBoundary = func() {
		now, err := c.cpu()
		cpu, failed = now-cpu, cmp.Or(failed, err)
	}
	t, err := l.Run(ctx, io.Discard)
	return t, cpu, cmp.Or(err, failed)
}

func (f figures) String() string {
	var names []string
	for name := range f {
		names = append(names, name)
	}
	slices.Sort(names)
	var b strings.Builder
	for i, name := range names {
		if i > 0 {
			b.WriteString(", ")
		}
		fmt.Fprintf(&b, "%s %.6g", name, f[name])
	}
	return b.String()
}
