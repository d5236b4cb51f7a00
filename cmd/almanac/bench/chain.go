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

// chainFlags are the flags of bench chain.
type chainFlags struct {
	members, sizes []int
	clients        int
	duration       time.Duration
	seed           uint64
}

// figure is one of the figures that the authors of CRAQ show.
type figure struct {
	name           string
	members, sizes []int // unless the user chooses others
	measure        func(*chain, context.Context, int) ([]*point, error)
	compare        func([]*point) []string // with the paper, in sentences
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

const chainBenchHelp = `Measure what the authors of CRAQ measured (Terrace and Freedman, USENIX ATC 2009). For each
length of the chain, the command starts a cluster of its own on this machine, one process a
member, and removes it afterwards.

throughput  reads, writes and compare-and-sets a second, by members
mixed       reads of 16 keys while writes to the same keys rise from none to all that the chain takes
split       how many of those reads are clean: the replica need not ask the tail
latency     of reads, of reads of a key that is being written, and of writes, by members
failure     reads and writes over time while the head, a middle member and the tail are killed and come back

In mode craq all members serve reads; in mode cr only the tail does, as in plain chain replication. The
rows of raft are from a keyspace with as many replicas on the same nodes.

All members share this machine. So compare the CPU time that all nodes together spend on a read, not reads
a second: if it stays the same while the chain grows, each further machine adds as many reads as the first
one serves. In mixed, it leaves out what the same writes cost alone. In failure, writes wait until the dead
node surely serves no reads any more; reads wait only for keys that are being written, if the tail is dead.`

func newChainCommand(a *cli.App) *cobra.Command {
	f := &chainFlags{}
	cmd := &cobra.Command{
		Use:     "chain FIGURE...",
		Example: "almanac bench chain throughput --members 1,3",
		Short:   "Measure chains as the authors of CRAQ did, with a cluster of its own",
		Long:    chainBenchHelp,
		Args: func(_ *cobra.Command, args []string) error {
			if len(args) == 0 {
				return cli.Usagef("argument FIGURE is missing: %s", strings.Join(figureNames(), ", "))
			}
			for _, name := range args {
				if !slices.Contains(figureNames(), name) {
					return cli.Usagef("there is no figure %q; the figures are %s",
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
	flags.IntSliceVar(&f.members, "members", nil, "lengths of the chain, 1 to 9 (default: depends on the figure)")
	flags.IntSliceVar(&f.sizes, "size", nil, "bytes of a value (default: depends on the figure)")
	flags.IntVar(&f.clients, "clients", 64, "clients at the same time")
	cli.SpanVar(flags, &f.duration, "duration", 2*time.Second, "how long to measure each number")
	flags.Uint64Var(&f.seed, "seed", 1, "of all random choices")
	return cmd
}

func (f *chainFlags) check(names []string) error {
	for _, n := range f.members {
		if n < 1 || n > base.MaxChain {
			return cli.Usagef("--members are 1 to %d, not %d", base.MaxChain, n)
		}
		if n < 3 && (slices.Contains(names, "failure") || slices.Contains(names, "split")) {
			return cli.Usagef("the figures failure and split need chains of 3 members or more, not %d", n)
		}
	}
	for _, size := range f.sizes {
		if size < 0 || size > 1<<20 {
			return cli.Usagef("--size is 0 to %d, not %d", 1<<20, size)
		}
	}
	switch {
	case f.clients < 1:
		return cli.Usagef("--clients is at least 1")
	case f.duration <= 0:
		return cli.Usagef("--duration is above 0")
	}
	return nil
}

// show measures a figure and prints it.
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
			return fmt.Errorf("figure %s, chain of %d: %w", f.name, n, err)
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

// points measures a figure with a chain of n members, which exists only for that.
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

// point is one row of a figure. What was not measured is not a number.
type point struct {
	figure, mode           string
	members, size, clients int
	writes, reads          float64 // a second
	writeCPU, readCPU      float64 // of all nodes, in µs for each operation
	clean, dirty           float64 // reads that a replica served alone, and those for which it asked the tail
	p50, p95, p99          float64 // ms
	at                     float64 // ms since the load began

	share float64 // of the writes that the chain takes; figure mixed
	// The longest times without a write and without a read, since the node was killed; figure
	// failure.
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
