package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/disk/certs"
	"github.com/almanacdb/almanac/internal/disk/datadir"
	"github.com/almanacdb/almanac/internal/harness/demoshop"
	"github.com/almanacdb/almanac/internal/harness/localcluster"
)

// demoTimeout limits the run time of the demo, which normally takes about half as long.
const demoTimeout = 90 * time.Second

// demoDownAfter is how long a node must be unreachable before its replicas are replaced. It is the
// minimum that `--down-after` accepts.
const demoDownAfter = 10 * time.Second

func newDemoCommand(a *cli.App) *cobra.Command {
	d := &demo{App: a}
	cmd := &cobra.Command{
		Use:     "demo",
		Example: "almanac demo --exit",
		Short:   "Start a local cluster and run a guided tour of it",
		Long: `Start a local cluster and run a guided tour of it. Each node runs as a separate process. The
tour has these steps:
   1. Write keys.
   2. Schedule events.
   3. Commit a sample shop order in one transaction.
   4. Kill a node while more orders are being committed.
   5. Read the data back.
   6. Receive the scheduled events.
   7. Split a range (shard) in two.
   8. Replace the dead node with a new node.
   9. Read from each replica of a chain (chain replication).
  10. Run order workflows, one of which is refunded. The dashboard shows their steps.

After the tour, the cluster keeps running until you press Ctrl-C. To stop it automatically, pass
--exit.`,
		Args: cli.CheckArgs,
		RunE: func(cmd *cobra.Command, _ []string) error { return d.run(cmd.Context()) },
	}
	cmd.Flags().IntVar(&d.nodes, "nodes", 3, "number of nodes, 1 to 9")
	cmd.Flags().BoolVar(&d.exit, "exit", false, "stop the cluster and exit after the tour")
	cmd.Flags().BoolVar(&d.secure, "secure", false,
		"encrypt all connections with TLS, and authenticate as the user \"root\"")
	cmd.Flags().StringVar(&d.dir, "data-dir", "",
		"directory for data and logs (default: a temporary directory, removed on exit)")
	return cmd
}

// demo is the state of one run of `almanac demo`, a guided tour on a local cluster.
type demo struct {
	*cli.App
	nodes  int
	exit   bool
	secure bool
	dir    string

	binary  string // path of this program, which also runs the nodes
	cluster *localcluster.Cluster
	client  *client.Client
	step    int

	stopWorker func() // set once the shop's worker runs
}

func (d *demo) run(ctx context.Context) error {
	var err error
	if d.dir, err = datadir.LocalPath(d.dir); err != nil {
		return cli.Usage(fmt.Errorf("--data-dir: %w", err), "")
	}
	if d.nodes < 1 || d.nodes > 9 {
		return cli.Usagef("--nodes must be between 1 and 9, not %d", d.nodes)
	}
	if d.dir == "" {
		dir, err := os.MkdirTemp("", "almanac-demo-")
		if err != nil {
			return err
		}
		defer os.RemoveAll(dir)
		d.dir = dir
	}
	if d.binary, err = os.Executable(); err != nil {
		return err
	}
	args := []string{"--down-after", demoDownAfter.String()}
	if d.secure {
		if err := d.makeCerts(); err != nil {
			return err
		}
		args = append(args, "--certs", d.certs().Path)
	}
	d.cluster, err = localcluster.New(localcluster.Options{
		Binary: d.binary, Dir: d.dir, Nodes: d.nodes, BasePort: 7400, Args: args,
	})
	if err != nil {
		return err
	}
	defer func() {
		stop, cancel := context.WithTimeout(context.Background(), 15*time.Second)
		defer cancel()
		d.cluster.StopAll(stop)
	}()
	defer d.disconnect()
	tour, cancel := context.WithTimeout(ctx, demoTimeout)
	defer cancel()
	if err := d.tour(tour); err != nil {
		d.showLogs()
		return err
	}
	if d.exit {
		return nil
	}
	d.printf("The cluster is still running. Press Ctrl-C to stop it.")
	<-ctx.Done()
	return nil
}

func (d *demo) disconnect() {
	if d.stopWorker != nil {
		d.stopWorker()
	}
	if d.client != nil {
		_ = d.client.Close() // The cluster stops next.
	}
}

// certs returns the directory with the certificates that all nodes share.
func (d *demo) certs() certs.Dir {
	return certs.Dir{Path: filepath.Join(d.dir, "certs"), Now: time.Now}
}

// makeCerts creates certificates for the nodes and for the user root. It does nothing if the
// directory already has certificates from an earlier demo.
func (d *demo) makeCerts() error {
	dir := d.certs()
	d.Certs = filepath.Join(dir.Path, certs.Root)
	if !dir.Empty() {
		return nil
	}
	return errors.Join(dir.NewAuthority(), dir.EnsureNode("localhost", "127.0.0.1", "::1"),
		dir.NewUser(d.Certs, certs.Root))
}

// dial opens a client. It presents root's certificate if the cluster uses TLS.
func (d *demo) dial(ctx context.Context, o client.Options) (*client.Client, error) {
	o.Certs = d.Certs
	o.Logger = slog.New(slog.DiscardHandler) // One of the sample orders is meant to fail.
	return d.Dial(ctx, o)
}

func (d *demo) printf(format string, args ...any) { fmt.Fprintf(d.Out, format+"\n", args...) }

func (d *demo) title(format string, args ...any) {
	d.step++
	d.printf("\n%d. %s", d.step, fmt.Sprintf(format, args...))
}

func (d *demo) showLogs() {
	for _, n := range d.cluster.Nodes {
		fmt.Fprintf(d.Err, "--- end of %s ---\n%s\n", n.LogPath, n.LogTail(1500))
	}
}

func (d *demo) tour(ctx context.Context) error {
	for _, step := range []func(context.Context) error{
		d.form, d.writeKeys, d.schedule, d.commitFirstOrder, d.kill, d.readBack, d.watchFire, d.split, d.replace,
		d.readFromChain, d.runWorkflows,
	} {
		if err := step(ctx); err != nil {
			return err
		}
	}
	if d.exit {
		return nil
	}
	d.printf("\nSee the orders and their steps in the dashboard: %s", d.queueURL())
	d.printf("\nTry it yourself, in another terminal:\n")
	almanac := invocation(d.binary, os.TempDir())
	d.printf("  export ALMANAC_ENDPOINTS=%s", d.cluster.Endpoints())
	if d.secure {
		d.printf("  export ALMANAC_CERTS=%s", fault.ShellQuote(d.Certs))
	}
	d.printf("  %s kv put hello world", almanac)
	d.printf("  %s kv get hello", almanac)
	d.printf("  %s event publish reminders 'call back' --in 5s", almanac)
	d.printf("  %s event subscribe reminders --group me --count 1", almanac)
	d.printf("  %s event signal orders return --id %s", almanac, demoshop.Waiting)
	d.printf("  %s event get orders --id %s", almanac, demoshop.Waiting)
	return nil
}

// invocation returns the shell command that runs this program from the current directory. If the
// program was started with "go run", the result is a "go run" command, because the temporary binary
// is deleted on exit.
func invocation(binary, temporary string) string {
	if under, err := filepath.Rel(temporary, binary); err == nil && strings.HasPrefix(under, "go-build") {
		return "go run ./cmd/almanac"
	}
	if found, err := exec.LookPath("almanac"); err == nil && sameFile(found, binary) {
		return "almanac"
	}
	if dir, err := os.Getwd(); err == nil {
		if below, err := filepath.Rel(dir, binary); err == nil && filepath.IsLocal(below) {
			binary = "." + string(filepath.Separator) + below
		}
	}
	return fault.ShellQuote(binary)
}

func sameFile(a, b string) bool {
	x, err := os.Stat(a)
	if err != nil {
		return false
	}
	y, err := os.Stat(b)
	return err == nil && os.SameFile(x, y)
}

// form starts the node processes and initializes them as one cluster.
func (d *demo) form(ctx context.Context) error {
	d.title("Start %d nodes, each a process with its own data directory under %s", d.nodes, d.dir)
	if d.cluster.Moved {
		d.printf("   The ports starting at 7400 are in use, so the nodes listen on other ports.")
	}
	if err := d.cluster.StartAll(); err != nil {
		return err
	}
	for _, n := range d.cluster.Nodes {
		d.printf("   node at %s, pid %d", n.Address, n.PID())
	}
	var err error
	if d.client, err = d.cluster.Form(ctx, d.dial); err != nil {
		return err
	}
	if d.nodes > 1 {
		d.printf("   almanac init has formed them into a cluster.")
	}
	started := time.Now()
	if _, err := d.client.KV.Put(ctx, []byte("demo/ready"), nil); err != nil {
		return err
	}
	d.printf("   Leaders were elected and the first write was committed after %.1f s.", time.Since(started).Seconds())
	return nil
}

func (d *demo) writeKeys(ctx context.Context) error {
	d.title("Write keys: each write is acknowledged once a majority of the replicas has it on disk")
	for i, user := range []string{"ada", "grace", "barbara"} {
		rev, err := d.client.KV.Put(ctx, []byte("users/"+user), fmt.Appendf(nil, "balance %d", 100*(i+1)))
		if err != nil {
			return err
		}
		d.printf("   users/%s = balance %d   (revision %d, a timestamp)", user, 100*(i+1), rev)
	}
	_, err := d.client.KV.PutIfAbsent(ctx, []byte("users/ada"), []byte("balance 0"))
	if client.ReasonOf(err) != client.ReasonCompareFailed {
		return fmt.Errorf("put-if-absent of an existing key must fail its comparison, but returned: %v", err)
	}
	d.printf("   put-if-absent of users/ada is rejected: the key already exists")
	return nil
}

const (
	demoTopic  = "reminders"
	demoEvents = 12
)

func (d *demo) schedule(ctx context.Context) error {
	d.title("Schedule %d events that are due 6 to 12 seconds from now", demoEvents)
	if _, err := d.client.Events.CreateTopic(ctx, demoTopic, client.TopicOptions{IfNotExists: true}); err != nil {
		return err
	}
	events := make([]client.NewEvent, demoEvents)
	for i := range events {
		events[i] = client.NewEvent{
			Payload: fmt.Appendf(nil, "reminder %d", i+1),
			Delay:   6*time.Second + time.Duration(i)*500*time.Millisecond,
		}
	}
	published, err := d.client.Events.Publish(ctx, demoTopic, events...)
	if err != nil {
		return err
	}
	d.printf("   first at %s, last at %s, spread over the topic's partitions",
		clockTime(published[0].Position.DueMS), clockTime(published[demoEvents-1].Position.DueMS))
	return nil
}

func clockTime(ms int64) string { return time.UnixMilli(ms).Format("15:04:05.000") }

// victim returns the node to kill. It picks the node that runs the timestamp oracle, because losing
// that node is the hardest failure to recover from.
func (d *demo) victim(ctx context.Context) (*localcluster.Node, error) {
	st, err := d.client.Cluster.Status(ctx)
	if err != nil {
		return nil, err
	}
	nodes, err := d.client.Cluster.Nodes(ctx)
	if err != nil {
		return nil, err
	}
	for _, n := range nodes {
		for _, p := range d.cluster.Nodes {
			if n.GetNodeId() == st.GetOracleNodeId() && n.GetAddress() == p.Address {
				return p, nil
			}
		}
	}
	return d.cluster.Nodes[0], nil
}

func (d *demo) kill(ctx context.Context) error {
	v, err := d.victim(ctx)
	if err != nil {
		return err
	}
	if d.nodes < 3 {
		d.title("Kill the node at %s with kill -9 and restart it: all acknowledged writes are on its disk", v.Address)
		return d.killDuringOrders(ctx, v.Address, func() error {
			v.Kill()
			return v.Start()
		})
	}
	d.title("Kill the node at %s with kill -9: it leads ranges and runs the timestamp oracle", v.Address)
	return d.killDuringOrders(ctx, v.Address, func() error {
		v.Kill()
		d.printf("   The process is dead, and the other nodes elect new leaders.")
		return nil
	})
}

func (d *demo) readBack(ctx context.Context) error {
	d.title("Read everything back from the surviving nodes")
	started := time.Now()
	r, err := d.client.KV.Range(ctx, client.Prefix([]byte("users/")), client.RangeOptions{})
	if err != nil {
		return err
	}
	if len(r.KVs) != 3 {
		return fmt.Errorf("only %d of the 3 keys were found", len(r.KVs))
	}
	for _, kv := range r.KVs {
		d.printf("   %s = %s", kv.Key, kv.Value)
	}
	rev, err := d.client.KV.Put(ctx, []byte("users/ada"), []byte("balance 90"))
	if err != nil {
		return err
	}
	d.printf("   A new write succeeds too: users/ada = balance 90 (revision %d), %.1f s after the read began",
		rev, time.Since(started).Seconds())
	return nil
}

func (d *demo) watchFire(ctx context.Context) error {
	d.title("Receive the events: each is delivered when it is due, and none is lost")
	sub, err := d.client.Events.Subscribe(ctx, client.SubscribeOptions{Topic: demoTopic, Group: "demo"})
	if err != nil {
		return err
	}
	seen := make(map[string]bool)
	for len(seen) < demoEvents {
		ev, err := sub.Next(ctx)
		if err != nil {
			return fmt.Errorf("only %d of %d events were delivered: %w", len(seen), demoEvents, err)
		}
		if ev.Lateness() < 0 {
			return fmt.Errorf("event %s was delivered %v before its due time", ev.Position, -ev.Lateness())
		}
		if err := sub.Ack(ev); err != nil {
			return err
		}
		if !seen[string(ev.Payload)] {
			seen[string(ev.Payload)] = true
			d.printf("   %s  %-12s due %s, %d ms late", ev.ReceivedAt.Format("15:04:05.000"), ev.Payload,
				clockTime(ev.Position.DueMS), ev.Lateness().Milliseconds())
		}
	}
	return sub.Close(ctx)
}

// split runs the demo step that splits the key range in two.
func (d *demo) split(ctx context.Context) error {
	d.title("Split the range that holds all keys: the keys from users/b onward go to a new range")
	started := time.Now()
	r, err := d.client.Cluster.Split(ctx, &almanacv1.SplitRequest{Key: []byte("users/b")})
	if err != nil {
		return err
	}
	d.printf("   range %d was split, and range %d was created, in %d ms; no data was moved",
		r.GetRangeId(), r.GetNewRangeId(), time.Since(started).Milliseconds())
	return nil
}

// replace starts a new node and waits until it has taken over the replicas of the killed one.
func (d *demo) replace(ctx context.Context) error {
	if d.nodes < 3 {
		return nil
	}
	d.title("Replace the dead node: start a new one with --join, and the cluster moves replicas to it")
	added, err := d.cluster.Add()
	if err != nil {
		return err
	}
	if err := added.Start(); err != nil {
		return err
	}
	d.printf("   node at %s, pid %d, joins with an empty directory", added.Address, added.PID())
	living := make(map[uint64]bool)
	var ranges []*almanacv1.RangeInfo
	if err := localcluster.Until(ctx, "all ranges to be fully replicated on live nodes", func() (bool, error) {
		nodes, err := d.client.Cluster.Nodes(ctx)
		if err != nil {
			return false, nil
		}
		for _, n := range nodes {
			living[n.GetNodeId()] = n.GetAlive()
		}
		ranges, err = d.client.Cluster.Ranges(ctx, "", "")
		return err == nil && !slices.ContainsFunc(ranges, func(r *almanacv1.RangeInfo) bool {
			return len(r.GetReplicas()) < int(r.GetTargetReplicas()) || r.GetLeader() == 0 ||
				slices.ContainsFunc(r.GetReplicas(), func(n uint64) bool { return !living[n] })
		}), nil
	}); err != nil {
		return err
	}
	for _, r := range ranges {
		d.printf("   range %-2d of %-9s on nodes %v, led by %d",
			r.GetRangeId(), cmp.Or(r.GetKeyspace(), r.GetTopic()), r.GetReplicas(), r.GetLeader())
	}
	d.printf("   Every range is fully replicated again. A node is replaced after --down-after, here %v.",
		demoDownAfter)
	return nil
}
