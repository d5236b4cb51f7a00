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
	"github.com/almanacdb/almanac/internal/server/config"
	"github.com/almanacdb/almanac/internal/server/logging"
	"github.com/almanacdb/almanac/internal/server/node"
)

// stopTimeout limits the orderly part of stopping, in which the node hands over its leaderships
// and finishes requests.
const stopTimeout = 10 * time.Second

func newStartCommand(a *cli.App) *cobra.Command {
	cmd := &cobra.Command{
		Use:     "start [--data-dir DIR]",
		Example: "almanac start --data-dir /var/lib/almanac",
		Short:   "Run a node",
		Long: `Run a node until it gets SIGTERM or an interrupt; a second one ends it at once. Without
--data-dir its data goes to ./almanac-data.

Alone it makes a cluster of one node. With --join it waits, with an empty data
directory, until "almanac init" forms a cluster out of the nodes that name each other,
or registers with the cluster that one of them belongs to. With data it resumes and
ignores --join.

Every flag can also be set in a YAML file (--config) and by an environment variable:
--data-dir is data-dir there and ALMANAC_DATA_DIR here. Flags win over the environment,
which wins over the file.`,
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
	lines.Tell(func(lost uint64) {
		o.Logger.Warn("log lines were dropped, because nobody read them in time", "lines", lost)
	})
	for _, warning := range c.Warnings {
		o.Logger.Warn(warning)
	}
	n, err := node.Start(o)
	if err != nil {
		return err
	}
	scheme := "http"
	if n.Encrypts() {
		scheme = "https"
	}
	fmt.Fprintf(a.Err, "almanac %s: clients at %s, peers at %s, HTTP at %s://%s, data in %s\n",
		version, n.Address(), n.PeerAddress(), scheme, n.HTTPAddress(), n.DataDir())
	if root := n.RootCerts(); root != "" {
		fmt.Fprintf(a.Err, "connections are encrypted; to use the cluster as root: almanac kv put hello world "+
			"--certs %s --endpoints %s\n", fault.Word(root), n.Address())
	}
	var failed error
	select {
	case <-ctx.Done():
	case failed = <-n.Failed():
	}
	stop, cancel := context.WithTimeout(context.Background(), stopTimeout)
	defer cancel()
	n.Stop(stop)
	return failed
}

// redirectStderr makes a log of a.err, and sends everything that the process writes to stderr through
// it. So a reader of stderr that stops or goes away can neither block the node nor end it.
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

// logDrainTimeout is how long the process waits at its end for the reader of its last lines.
const logDrainTimeout = time.Second

func logHandler(to io.Writer, c *config.Config) slog.Handler {
	o := &slog.HandlerOptions{Level: c.LogLevel}
	if strings.EqualFold(c.LogFormat, "json") {
		return slog.NewJSONHandler(printable.JSONWriter{To: to}, o)
	}
	return slog.NewTextHandler(to, o)
}
