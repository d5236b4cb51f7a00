package main

import (
	"context"
	"fmt"
	"io"
	"log"
	"log/slog"
	"os"
	"os/signal"
	"strings"
	"syscall"
	"time"

	"github.com/spf13/cobra"
	"google.golang.org/grpc/grpclog"

	"github.com/almanacdb/almanac/cmd/almanac/cli"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/printable"
	"github.com/almanacdb/almanac/internal/harness/localcluster"
	"github.com/almanacdb/almanac/internal/server/config"
	"github.com/almanacdb/almanac/internal/server/logging"
	"github.com/almanacdb/almanac/internal/server/node"
)

// stopTimeout limits graceful shutdown, during which the node transfers its range leaderships and
// finishes requests in flight.
const stopTimeout = 10 * time.Second

func newStartCommand(a *cli.App) *cobra.Command {
	cmd := &cobra.Command{
		Use:     "start [--data-dir DIR]",
		Example: "almanac start --data-dir /var/lib/almanac",
		Short:   "Run a server node",
		Long: `Run a server node. The node stores its data in the directory given by --data-dir. SIGTERM or
Ctrl-C shuts the node down gracefully. A second signal stops it immediately.

Joining: without --join, a new node forms a single-node cluster, unless an existing cluster calls
its address within a few seconds. It then joins that cluster. With --join, a new node contacts
the listed nodes and joins their cluster. If those nodes have no cluster yet, the node waits
until you run "almanac init". A node that already has data ignores --join and rejoins its
previous cluster.

Recovery: start the nodes that replace a lost cluster with --for-restore. The new cluster then
rejects applications as unavailable until "almanac restore" has ended.

TLS: a node that is reachable from other machines uses TLS by default. If you do not pass
--certs, the node keeps its certificates in the subdirectory "certs" of its data directory.

Leases: by default, a Raft leader confirms its reads with a quorum, and only chains rely on the
clock to serve reads locally. --leases=true lets Raft leaders do that too, which saves a round
trip, and --leases=false lets no range do it. A node that relies on its clock may briefly serve
stale reads after a hypervisor has paused its machine.

Configuration: you can also set every flag in a YAML file (--config) or in an environment
variable. For example, the flag --data-dir corresponds to the YAML key "data-dir" and to the
variable ALMANAC_DATA_DIR. Flags override environment variables, and environment variables
override the file.`,
		Args: cli.CheckArgs,
	}
	flags := cmd.Flags()
	config.Flags(flags)
	cmd.RunE = func(cmd *cobra.Command, _ []string) error {
		c, err := config.Load(flags)
		if err != nil {
			return cli.Usage(err, "")
		}
		return start(cmd.Context(), a, c)
	}
	return cmd
}

func start(ctx context.Context, a *cli.App, c *config.Config) error {
	lines := redirectStderr(a)
	o := c.Node
	o.Version = version
	o.Logger = slog.New(logHandler(lines, c))
	o.LogDropped = lines.Dropped
	o.OwnsProcess = true
	o.ListensFirst = os.Getenv(localcluster.FoundAtOnce) != "1"
	lines.OnDropped(func(lost uint64) {
		o.Logger.Warn("log lines were dropped because stderr was not read fast enough", "lines", lost)
	})
	for _, warning := range c.Warnings {
		o.Logger.Warn(warning)
	}
	n, err := startUnlessCancelled(ctx, o)
	if n == nil {
		return err
	}
	scheme := "http"
	if n.Encrypts() {
		scheme = "https"
	}
	fmt.Fprintf(a.Err, "almanac %s: clients at %s, peers at %s, HTTP at %s://%s, data in %s\n",
		version, n.Address(), n.PeerAddress(), scheme, n.HTTPAddress(), n.DataDir())
	if root := n.RootCerts(); root != "" {
		fmt.Fprintf(a.Err, "connections use TLS; to connect as root, run for example: almanac kv put hello world "+
			"--certs %s --endpoints %s\n", fault.ShellQuote(root), n.Address())
	}
	var failed error
	select {
	case <-ctx.Done():
	case failed = <-n.Failed():
	}
	stopWithin(stopTimeout, n.Stop, o.Logger)
	return failed
}

// startUnlessCancelled starts a node. A start can take long, for example to repair a store, and is
// safe to interrupt. If ctx ends and the start does not, both results are therefore nil.
func startUnlessCancelled(ctx context.Context, o node.Options) (*node.Node, error) {
	var n *node.Node
	started := make(chan error, 1)
	go func() {
		var err error
		n, err = node.Start(o)
		started <- err
	}()
	for cancelled, abandon := ctx.Done(), (<-chan time.Time)(nil); ; {
		select {
		case err := <-started:
			return n, err
		case <-cancelled:
			cancelled, abandon = nil, time.After(stopTimeout/5)
		case <-abandon:
			return nil, nil
		}
	}
}

// stopWithin stops a node, and returns after the given time even if a stalled disk blocks that. The
// process then exits as in a crash, which loses no acknowledged write.
func stopWithin(limit time.Duration, stop func(context.Context), logger *slog.Logger) {
	ctx, cancel := context.WithTimeout(context.Background(), limit*8/10) // leaves time to close the stores
	defer cancel()
	stopped := make(chan struct{})
	go func() {
		defer close(stopped)
		stop(ctx)
	}()
	select {
	case <-stopped:
	case <-time.After(limit * 19 / 20):
		logger.Warn("exiting without closing the stores, because the disk is full or stalled")
	}
}

// redirectStderr replaces a.Err with a non-blocking log writer. It also sends the logs of the
// standard library and of gRPC to that writer. If the process that reads stderr stalls or exits,
// the node then neither blocks nor dies of SIGPIPE.
func redirectStderr(a *cli.App) *logging.Writer {
	signal.Ignore(syscall.SIGPIPE)
	if a.Err == os.Stderr {
		a.Err = nonblockingStderr()
	}
	lines := logging.New(a.Err)
	a.Err = lines
	log.SetOutput(lines)
	grpclog.SetLoggerV2(grpclog.NewLoggerV2(io.Discard, io.Discard, lines)) // errors only, as gRPC does by default
	return lines
}

// logDrainTimeout is how long the exiting process waits for its buffered log lines to be read.
const logDrainTimeout = time.Second

func logHandler(to io.Writer, c *config.Config) slog.Handler {
	o := &slog.HandlerOptions{Level: c.LogLevel}
	if strings.EqualFold(c.LogFormat, "json") {
		return slog.NewJSONHandler(printable.JSONWriter{To: to}, o)
	}
	return slog.NewTextHandler(to, o)
}
