// Package bench implements the benchmark commands. Most of them generate load on an existing
// cluster; `bench chain` starts its own.
package bench

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strconv"
	"sync/atomic"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"
	"google.golang.org/grpc"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
	"github.com/almanacdb/almanac/cmd/almanac/keys"
	"github.com/almanacdb/almanac/internal/harness/workload"
)

// benchFlags are the flags of the bench commands.
type benchFlags struct {
	op, api, target string
	clients, batch  int
	size, keys      int
	groups, members int
	nacked, held    int
	hot             int
	consistency     string
	duration        time.Duration
	count           int64
	ids, ordered    bool
	timeOrderedIDs  bool
	rate            float64
	over            time.Duration
	pending         int64
	dueIn           time.Duration
	conflicts       atomic.Int64 // number of transaction conflicts; see workload.Keys
	seed            uint64
	failure         error // why the result is invalid; the command fails after it has printed the result

	countSet    bool // --count was given
	keyed       bool // events get ordering keys, because --keys or --ordered was given
	durationSet bool // --duration was given
}

// loadHelp explains how all benchmarks except `bench chain` generate load and report results.
const loadHelp = `By default, each client sends a request and waits for the response before it sends the next
request. With --rate, requests are sent on a fixed schedule instead, and latency is measured
from each request's scheduled time. In both modes, --clients limits the number of concurrent
requests.

In the results, throughput is measured in operations, and latency is measured per request.
Failed operations are counted in two fields:
  refused  operations that an overloaded server kept rejecting until the client stopped retrying
  errors   operations that failed for any other reason
The benchmark fails if no operation succeeds, or if a timed event arrives early or not at all.`

// workHelp maps the name of each benchmark subcommand to its help text.
var workHelp = map[string]string{
	"kv": `The benchmark overwrites keys, so do not run it on a keyspace that holds important data. Before
it measures reads, it creates any of its keys that do not exist yet. With --op scan, each key
that is read counts as one operation. For the values of --consistency, see
"almanac kv get --help".`,
	"txn": `The benchmark overwrites keys, so do not run it on a keyspace that holds important data.

--shape selects what each transaction does:
  transfer  reads and writes two keys that are far apart, and so may be in different shards
  hot       reads and writes one key that all transactions share, which causes conflicts
  consume   acks a batch of events; for each acked event, writes a key and publishes a new event`,
	"event": `The benchmark creates its own topic, and deletes it afterwards. With --op get, it first publishes
the events, and then receives them as fast as possible, regardless of --rate.`,
	"timer": `The benchmark publishes events with future due times, and then receives them. Each reported
latency is the delay between an event's due time and its delivery.

The benchmark creates its own topic, and deletes it afterwards. With --pending, the topic is
kept.`,
}

// NewCommand returns the `almanac bench` command.
func NewCommand(a *cli.App) *cobra.Command {
	bench := &cobra.Command{
		Use:     "bench",
		Example: "almanac bench kv",
		Short:   "Generate load and measure throughput and latency",
		Long: "Generate load and measure throughput and latency. Results go to stdout, and progress to stderr.\n\n" +
			loadHelp,
		Args: cobra.ArbitraryArgs,
		RunE: cli.Group,
	}
	bench.AddCommand(
		newWorkCommand(a, "kv", "Benchmark reads and writes of random keys", benchKV),
		newWorkCommand(a, "txn", "Benchmark read-modify-write transactions", benchTxn),
		newWorkCommand(a, "event", "Benchmark publishing and receiving events that are due immediately",
			benchEvent),
		newWorkCommand(a, "timer", "Benchmark the delivery delay of scheduled events", benchTimer),
		newChainCommand(a),
	)
	return bench
}

// newWorkCommand returns a subcommand of `almanac bench`. The argument `work` is the subcommand's
// name. The subcommand runs the benchmark function `do` and prints its result.
func newWorkCommand(
	a *cli.App, work, short string, do func(context.Context, *cli.App, *benchFlags) (*cli.Record, error),
) *cobra.Command {
	// A benchmark also gets the defaults of the flags that it lacks, which pass the checks.
	f := &benchFlags{
		op: "put", api: "almanac", groups: 1, members: 1,
		duration: 10 * time.Second, over: 5 * time.Second, dueIn: time.Hour,
	}
	cmd := &cobra.Command{
		Use:     work,
		Example: "almanac bench " + work + " --clients 64",
		Short:   short,
		Long:    short + ".\n\n" + workHelp[work] + "\n\n" + loadHelp,
		Args:    cli.CheckArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			f.countSet = cmd.Flags().Changed("count")
			f.keyed = cmd.Flags().Changed("keys") || f.ordered
			f.durationSet = cmd.Flags().Changed("duration")
			if err := f.check(work); err != nil {
				return err
			}
			r, err := do(cmd.Context(), a, f)
			if err != nil {
				return err
			}
			return cmp.Or(a.Details(r), f.failure)
		},
	}
	f.register(cmd.Flags(), work)
	if work == "kv" || work == "txn" {
		cli.KeyspaceVar(cmd.Flags(), &a.Keyspace)
	}
	return cmd
}

// register adds the flags of a benchmark. The argument work is the benchmark's name.
func (f *benchFlags) register(flags *pflag.FlagSet, work string) {
	flags.StringVar(&f.target, "target", "auto", "where to send requests: \"auto\" lets the client choose, \"all\" "+
		"spreads them evenly over the endpoints, and \"leader\" sends them to the leader of the shard")
	flags.IntVar(&f.clients, "clients", 16, "number of concurrent clients")
	flags.IntVar(&f.batch, "batch", 0,
		"number of operations per request; several key operations form one transaction (default 1)")
	flags.IntVar(&f.size, "size", 256, "size of each value or payload, in bytes")
	flags.IntVar(&f.keys, "keys", 10_000, "number of distinct keys")
	flags.Int64Var(&f.count, "count", 0, "stop after this many operations")
	flags.Float64Var(&f.rate, "rate", 0,
		"target number of operations per second across all clients; 0 means as fast as possible")
	flags.Uint64Var(&f.seed, "seed", 1, "seed for all random choices")
	if work != "timer" {
		cli.SpanVar(flags, &f.duration, "duration", f.duration,
			"how long to run. If you pass --count without --duration, there is no time limit")
	}
	if work == "kv" || work == "txn" {
		flags.StringVar(&f.api, "api", f.api,
			"API to use: \"almanac\" or \"etcd\". With \"etcd\", you can benchmark any server that implements the "+
				"etcd v3 API")
	}

	switch work {
	case "kv":
		flags.StringVar(&f.op, "op", f.op,
			"operation to measure: \"put\", \"get\", \"mixed\" (half puts, half gets) or \"scan\" (read all keys)")
		flags.StringVar(&f.consistency, "consistency", "linearizable", keys.Consistencies)
		flags.IntVar(&f.hot, "hot", 0,
			"send all requests to only this many keys, to create a hot spot; 0 means no hot spot")
		flags.Lookup("target").Usage += ". To send all reads to one node, pass its ID"
	case "txn":
		flags.StringVar(&f.op, "shape", "transfer", "kind of transaction: transfer, hot or consume")
		flags.BoolVar(&f.ids, "ids", false, "with --shape consume: give each consumed event a 16-byte message ID")
		flags.Lookup("batch").Usage = "with --shape consume: number of events per transaction (default: 100)"
	case "event":
		f.registerEventFlags(flags)
		flags.StringVar(&f.op, "op", f.op, "operation to measure: \"put\" (publish), \"get\" (receive) or \"mixed\" "+
			"(publish and receive concurrently)")
		flags.BoolVar(&f.timeOrderedIDs, "time-ordered-ids", false,
			"like --ids, but each ID starts with the current time, as a UUIDv7 does")
	case "timer":
		f.registerEventFlags(flags)
		cli.SpanVar(flags, &f.over, "over", f.over, "length of the period over which the events' due times are spread")
		flags.Int64Var(&f.pending, "pending", 0,
			"publish this many events without waiting for their delivery, and report the publish rate and memory use")
		cli.SpanVar(flags, &f.dueIn, "due-in", f.dueIn, "with --pending: how far in the future the first event is due")
		flags.Lookup("batch").Usage = "number of events per publish request (default 100)"
		flags.Lookup("count").Usage = "number of events (default 10000)"
	}
}

// registerEventFlags adds the flags that `bench event` and `bench timer` share.
func (f *benchFlags) registerEventFlags(flags *pflag.FlagSet) {
	flags.BoolVar(&f.ids, "ids", false, "give each event a 16-byte message ID")
	flags.IntVar(&f.groups, "groups", f.groups, "number of consumer groups, each of which receives all events")
	flags.IntVar(&f.members, "members", f.members, "number of members in each consumer group")
	flags.IntVar(&f.nacked, "nack-percent", 0, "percentage of events that consumers always reject (nack)")
	flags.IntVar(&f.held, "hold", 0,
		"simulate a slow consumer: one member of each group waits 30s before it acks its first N events, where N is "+
			"this value")
	flags.BoolVar(&f.ordered, "ordered", false,
		"deliver events that have the same ordering key one at a time, in order")
	flags.Lookup("keys").Usage = "number of distinct ordering keys. Events get ordering keys only if you pass " +
		"--keys or --ordered"
}

// node returns the node ID in --target, or 0 if --target is not a node ID.
func (f *benchFlags) node() uint64 {
	id, _ := strconv.ParseUint(f.target, 10, 63)
	return id
}

// source returns the client.ReadSource that --target selects.
func (f *benchFlags) source() client.ReadSource {
	if f.target == "leader" {
		return client.Leader
	}
	return client.Node(f.node())
}

// dial opens one of the clients that generate the load. If --target is "all", each client connects
// only to the endpoint that it is given.
func (f *benchFlags) dial(ctx context.Context, a *cli.App, endpoint string) (*client.Client, error) {
	o := a.Options([]string{endpoint})
	if f.target == "all" {
		o.DialOptions = []grpc.DialOption{workload.OnlyAt(o.Endpoints[0])}
	}
	return a.Dial(ctx, o)
}

func (f *benchFlags) check(work string) error {
	consumes := work == "txn" && f.op == "consume"
	if f.batch == 0 {
		f.batch = 1
		// These benchmarks measure delivery. Publish in batches, so that publishing is not the
		// bottleneck.
		if work == "timer" || consumes {
			f.batch = 100
		}
	}
	switch {
	case work == "txn" && f.op != "transfer" && f.op != "hot" && !consumes:
		return cli.Usagef("--shape must be transfer, hot or consume, not %q", f.op)
	case consumes && f.api == "etcd":
		return cli.Usagef("--api etcd cannot be combined with --shape consume, because etcd has no events")
	case work == "txn" && !consumes && (f.batch > 1 || f.keys < 2):
		return cli.Usagef(
			"with --shape transfer or --shape hot, --batch must be 1 and --keys must be at least 2")
	case work != "txn" && f.op != "put" && f.op != "get" && f.op != "mixed" && (f.op != "scan" || work != "kv"):
		return cli.Usagef("--op must be put, get or mixed, not %q; `bench kv` also accepts scan", f.op)
	case f.api != "almanac" && f.api != "etcd":
		return cli.Usagef("--api must be almanac or etcd, not %q", f.api)
	case f.target != "auto" && f.target != "all" && f.target != "leader" &&
		(f.node() == 0 || work != "kv" || f.api == "etcd"):
		return cli.Usagef(
			"--target must be auto, all or leader, not %q; `bench kv` with --api almanac also accepts a node ID",
			f.target)
	case f.hot < 0 || f.hot > 0 && (f.hot > f.keys || f.hot < f.batch || f.op == "scan"):
		return cli.Usagef("--hot must be at least --batch and at most --keys; it cannot be combined with --op scan")
	case f.consistency != "" && f.consistency != "linearizable" && (f.api == "etcd" || f.op == "scan" || f.batch > 1):
		return cli.Usagef("--consistency cannot be combined with --api etcd, --op scan, or a --batch above 1")
	case f.clients < 1 || f.batch < 1 || f.keys < 1 || f.size < 0:
		return cli.Usagef("--clients, --batch and --keys must be at least 1, and --size must not be negative")
	case work == "kv" && f.batch > f.keys:
		return cli.Usagef("--batch must not exceed --keys, because a transaction cannot write a key twice")
	case f.countSet && f.count < 1:
		return cli.Usagef("--count must be at least 1")
	case f.durationSet && f.duration <= 0, f.over <= 0, f.dueIn <= 0:
		return cli.Usagef("--duration, --over and --due-in must be greater than 0")
	case f.members < 1 || f.groups < 1:
		return cli.Usagef("--groups and --members must be at least 1")
	case f.held < 0:
		return cli.Usagef("--hold must not be negative")
	case f.nacked < 0 || f.nacked > 100:
		return cli.Usagef("--nack-percent must be between 0 and 100")
	case f.rate < 0:
		return cli.Usagef("--rate must not be negative")
	case f.pending < 0:
		return cli.Usagef("--pending must not be negative")
	}
	return nil
}

// load returns the load that the flags describe. --duration limits the run time. If the user passed
// --count without --duration, there is no time limit.
func (f *benchFlags) load(count int64, request func(client int) workload.Request) workload.Load {
	l := workload.Load{Clients: f.clients, Batch: f.batch, Rate: f.rate, Seed: f.seed, Count: count, Request: request}
	if f.durationSet || !f.countSet {
		l.Duration = f.duration
	}
	return l
}

// record returns the output fields that all benchmarks share.
func (f *benchFlags) record(work string, t workload.Tally) *cli.Record {
	if t.Ops == 0 && t.Errors+t.Rejected > 0 {
		f.failure = errors.New("no operation succeeded")
	}
	r := (&cli.Record{}).Str("work", work)
	if work != "timer" {
		r.Str("op", f.op).Named("operation")
	}
	r.Num("clients", int64(f.clients)).Num("batch", int64(f.batch)).Num("size", int64(f.size)).
		Shown(cli.ByteCount(uint64(f.size)))
	r.Num("ops", t.Ops).Named("operations").Num("refused", t.Rejected).Num("errors", t.Errors)
	r.Float("seconds", t.Elapsed.Seconds(), 3).As("took", cli.SpanText(t.Elapsed))
	r.Float("ops_per_s", t.PerSecond(), 1).Named("operations a second")
	for _, q := range []struct {
		name    string
		percent float64
	}{{"p50", 50}, {"p95", 95}, {"p99", 99}, {"max", 100}} {
		ms := float64(t.Quantile(q.percent).Microseconds()) / 1000
		r.Float(q.name+"_ms", ms, 3).As(q.name, fmt.Sprintf("%.3f ms", ms))
	}
	return r
}
