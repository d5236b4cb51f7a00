package outbox

import (
	"context"
	"fmt"
	"net"
	"net/http"
	"time"

	"github.com/spf13/cobra"

	"github.com/almanacdb/almanac/cmd/almanac/cli"
	"github.com/almanacdb/almanac/internal/connector/outbox"
)

const (
	// callRetryTimeout is short, because the relay frees its batch between its own retries.
	callRetryTimeout = 3 * time.Second
	httpTimeout      = 30 * time.Second

	// defaultKeepApplied is not zero, because a restore would then lose committed jobs.
	defaultKeepApplied = 24 * time.Hour
)

type relayFlags struct {
	source  database
	http    string
	options outbox.Options
}

func newRelayCommand(a *cli.App) *cobra.Command {
	var f relayFlags
	cmd := &cobra.Command{
		Use:   "relay",
		Short: "Apply the outbox's rows to the cluster",
		Long: `Apply the outbox's rows to the cluster, exactly once, until the command is stopped.

One relay is enough, and several are safe. All relays of a database must use the same cluster and
keyspace, where they keep receipts under the prefix almanac-outbox/. Create that keyspace with
--history auto, because the keyspace default never frees old receipts.

PostgreSQL keeps the applied rows for the time in --keep-applied, so that "almanac outbox adopt
--rows replay" can apply them again after a restore of the cluster. Give all relays the same value.

The relay exits with an error if it cannot reach both sides when it starts, if they disagree
after a restore or a clone, or if authentication fails for 15 seconds. It retries after all other
errors.`,
		Example: "  almanac outbox relay --keyspace outbox --database postgres://shop@localhost/shop",
		Args:    noArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			return f.run(cmd.Context(), a)
		},
	}
	f.source.flag(cmd)
	cli.YesFlag(cmd, new(bool))
	cli.KeyspaceVar(cmd.Flags(), &f.options.Keyspace)
	cli.SpanVar(cmd.Flags(), &f.options.PollInterval, "poll-interval", outbox.DefaultPollInterval,
		"pause between two searches for new rows")
	cli.RetentionVar(cmd.Flags(), &f.options.KeepApplied, "keep-applied", defaultKeepApplied,
		"how long PostgreSQL keeps applied rows for a replay; 0 keeps none")
	cmd.Flags().StringVar(&f.http, "http", "",
		"`address` on which to serve /healthz and /metrics without authentication, such as 127.0.0.1:7403")
	return cmd
}

func (f *relayFlags) run(ctx context.Context, a *cli.App) error {
	if f.options.PollInterval < time.Millisecond {
		return cli.Usagef("--poll-interval must be at least 1ms")
	}
	if f.options.KeepApplied < 0 {
		return cli.Usagef("--keep-applied must not be negative")
	}
	f.options.Log = a.Logger()
	db, err := f.source.open(ctx, a)
	if err != nil {
		return err
	}
	defer db.Close()

	clientOptions := a.Options(a.Endpoints)
	if clientOptions.RetryFor == 0 {
		clientOptions.RetryFor = callRetryTimeout
	}
	c, err := a.Dial(ctx, clientOptions)
	if err != nil {
		return err
	}
	defer c.Close()

	relay := outbox.NewRelay(db, c, f.options)
	if f.http != "" {
		listener, err := net.Listen("tcp", f.http)
		if err != nil {
			return cli.Usage(fmt.Errorf("--http: %w", err), "use HOST:PORT with a free port")
		}
		server := &http.Server{Handler: relay.Handler(), ReadTimeout: httpTimeout, WriteTimeout: httpTimeout}
		defer server.Close()
		go func() { _ = server.Serve(listener) }() // if it fails, so does the health check
	}
	return relay.Run(ctx)
}
