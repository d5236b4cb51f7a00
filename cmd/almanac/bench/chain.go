package bench

import (
	"context"
	"fmt"
	"math"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/almanacdb/almanac/cmd/almanac/cli"
	"github.com/almanacdb/almanac/internal/core/base"
)

// chainFlags are the flags of `almanac bench chain`.
type chainFlags struct {
	members, sizes []int
	clients        int
	duration       time.Duration
	seed           uint64
}

// figure is one experiment of `almanac bench chain`. Each experiment reproduces a figure from the
// paper on CRAQ (chain replication with apportioned queries).
type figure struct {
	name           string
	members, sizes []int // default chain lengths and value sizes
	measure        func(*chain, context.Context, int) ([]*point, error)
	compare        func([]*point) []string // summarizes the results and compares them with the CRAQ paper
}

var figures = []figure{
	{"throughput", []int{1, 3, 5, 7}, []int{500, 5000}, (*chain).throughput, compareThroughput},
	{"mixed", []int{3}, []int{500}, (*chain).mixed, compareMixed},
	{"split", []int{3}, []int{500}, (*chain).split, compareSplit},
	{"latency", []int{1, 3, 5}, []int{500, 5000}, (*chain).latency, compareLatency},
	{"failure", []int{3}, []int{500}, (*chain).failure, compareFailure},
}

func figureNames() []string {
	var names []string
	for _, f := range figures {
		names = append(names, f.name)
	}
	return names
}

const chainBenchHelp = `Benchmark CRAQ, the chain replication protocol that Almanac implements. The command reproduces
the experiments of the CRAQ paper (Terrace and Freedman, USENIX ATC 2009). For each chain
length, it starts a temporary cluster on this machine, with one process per replica.

In a chain, writes enter at the first replica (the head) and are committed by the last replica
(the tail). In CRAQ, every replica serves reads. A replica must query the tail only if the key
has an uncommitted write.

Each FIGURE argument selects one experiment:
  throughput  measures reads, writes and compare-and-sets per second for each chain length
  mixed       measures reads of 16 keys while the write rate on those keys rises from zero to
              the maximum
  split       runs the same load as "mixed", and measures the share of "clean" reads, which are
              served without querying the tail
  latency     measures read and write latency for each chain length, including reads of a key
              that is being written
  failure     measures reads and writes over time while replicas are killed and restarted: the
              head, a middle replica and the tail

The results compare these modes:
  craq  all replicas serve reads
  cr    only the tail serves reads, as in plain chain replication
  raft  Raft replaces the chain, with the same number of replicas on the same nodes

All replicas share this machine's CPUs, so reads per second do not show how the chain scales.
Compare the CPU time per read instead. If that time is the same for longer chains, then read
throughput would grow linearly with one machine per replica. In the "mixed" experiment, the CPU
time of writes is measured separately and is not counted toward reads.

Expect pauses in the "failure" experiment. Writes pause until the read lease of the killed
replica has expired. Reads pause only when the tail is killed, and only for keys that are being
written.`

func newChainCommand(a *cli.App) *cobra.Command {
	f := &chainFlags{}
	cmd := &cobra.Command{
		Use:     "chain FIGURE...",
		Example: "almanac bench chain throughput --members 1,3",
		Short:   "Benchmark chain replication (CRAQ) on a temporary local cluster",
		Long:    chainBenchHelp,
		Args: func(_ *cobra.Command, args []string) error {
			if len(args) == 0 {
				return cli.Usagef("argument FIGURE is missing: choose from %s", strings.Join(figureNames(), ", "))
			}
			for _, name := range args {
				if !slices.Contains(figureNames(), name) {
					return cli.Usagef("unknown figure %q; choose from %s",
						name, strings.Join(figureNames(), ", "))
				}
			}
			return nil
		},
		RunE: func(cmd *cobra.Command, args []string) error {
			if err := f.check(args); err != nil {
				return err
			}
			for _, figure := range figures {
				if !slices.Contains(args, figure.name) {
					continue
				}
				if err := figure.show(cmd.Context(), a, f); err != nil {
					return err
				}
			}
			return nil
		},
	}
	flags := cmd.Flags()
	flags.IntSliceVar(&f.members, "members", nil,
		"comma-separated chain lengths to measure, from 1 to 9 replicas (default: depends on the figure)")
	flags.IntSliceVar(&f.sizes, "size", nil,
		"comma-separated value sizes to measure, in bytes (default: depends on the figure)")
	flags.IntVar(&f.clients, "clients", 64, "number of concurrent clients")
	cli.SpanVar(flags, &f.duration, "duration", 2*time.Second, "duration of each measurement")
	flags.Uint64Var(&f.seed, "seed", 1, "seed for all random choices")
	return cmd
}

func (f *chainFlags) check(names []string) error {
	for _, n := range f.members {
		if n < 1 || n > base.MaxChain {
			return cli.Usagef("--members must be between 1 and %d, not %d", base.MaxChain, n)
		}
		if n < 3 && (slices.Contains(names, "failure") || slices.Contains(names, "split")) {
			return cli.Usagef("the experiments \"failure\" and \"split\" require --members to be at least 3, not %d", n)
		}
	}
	for _, size := range f.sizes {
		if size < 0 || size > 1<<20 {
			return cli.Usagef("--size must be between 0 and %d, not %d", 1<<20, size)
		}
	}
	switch {
	case f.clients < 1:
		return cli.Usagef("--clients must be at least 1")
	case f.duration <= 0:
		return cli.Usagef("--duration must be greater than 0")
	}
	return nil
}

// show runs the experiment and prints its results.
func (f *figure) show(ctx context.Context, a *cli.App, flags *chainFlags) error {
	members, sizes := flags.members, flags.sizes
	if len(members) == 0 {
		members = f.members
	}
	if len(sizes) == 0 {
		sizes = f.sizes
	}
	var points []*point
	for _, n := range members {
		measured, err := f.points(ctx, a, flags, n, sizes)
		if err != nil {
			return fmt.Errorf("experiment %s with a chain of %d replicas: %w", f.name, n, err)
		}
		points = append(points, measured...)
	}
	records := make([]*cli.Record, len(points))
	for i, p := range points {
		p.figure = f.name
		records[i] = p.record()
	}
	if a.JSON() {
		return a.List(records)
	}
	if err := a.List(cli.DropEmpty(records)); err != nil {
		return err
	}
	_, err := fmt.Fprintln(a.Out, strings.Join(append(f.compare(points), ""), "\n"))
	return err
}

// points starts a temporary cluster with a chain of n members, and runs the experiment once for
// each value size.
func (f *figure) points(
	ctx context.Context, a *cli.App, flags *chainFlags, n int, sizes []int,
) (points []*point, err error) {
	c, err := startChain(ctx, a, flags, n)
	if err != nil {
		return nil, err
	}
	defer c.stop()
	for _, size := range sizes {
		fmt.Fprintf(a.Err, "%s: chain of %d, %d bytes\n", f.name, n, size)
		measured, err := f.measure(c, ctx, size)
		if err != nil {
			return nil, err
		}
		for _, p := range measured {
			p.members, p.size = n, size
		}
		points = append(points, measured...)
	}
	return points, nil
}

// point is one row of an experiment's results. Values that were not measured are NaN.
type point struct {
	figure, mode           string
	members, size, clients int
	writes, reads          float64 // operations per second
	writeCPU, readCPU      float64 // CPU time of all nodes per operation, in µs
	clean, dirty           float64 // number of reads served locally (clean) and after querying the tail (dirty)
	p50, p95, p99          float64 // latency in ms
	at                     float64 // ms since the load began

	// share is the write rate as a fraction of the chain's maximum write rate. Only the experiments
	// "mixed" and "split" set it.
	share float64
	// Only the experiment "failure" sets writeGap and readGap. writeGap is the longest time without
	// a successful write after a node was killed, and readGap is the same for reads.
	writeGap, readGap time.Duration
}

func newPoint(mode string, clients int) *point {
	none := math.NaN()
	return &point{
		mode:     mode,
		clients:  clients,
		writes:   none,
		reads:    none,
		writeCPU: none,
		readCPU:  none,
		clean:    none,
		dirty:    none,
		p50:      none,
		p95:      none,
		p99:      none,
		at:       none,
	}
}

func (p *point) record() *cli.Record {
	r := (&cli.Record{}).Str("figure", p.figure).Num("members", int64(p.members)).Str("mode", p.mode)
	r.Num("size", int64(p.size)).Num("clients", int64(p.clients))
	r.Float("writes_per_s", p.writes, 0).Float("reads_per_s", p.reads, 0)
	r.Float("cpu_us_per_read", p.readCPU, 1).Float("cpu_us_per_write", p.writeCPU, 1)
	r.Float("clean", p.clean, 0).Float("dirty", p.dirty, 0)
	r.Float("p50_ms", p.p50, 3).Float("p95_ms", p.p95, 3).Float("p99_ms", p.p99, 3)
	return r.Float("at_ms", p.at, 0)
}
