package main

import (
	"context"
	"fmt"
	"log/slog"
	"strings"
	"time"

	"github.com/spf13/cobra"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/timetext"
	"github.com/almanacdb/almanac/internal/server/dev"
)

const devListen = "127.0.0.1:7400"

func newDevCommand(a *cli.App) *cobra.Command {
	o, memory, at := dev.Options{Version: version}, cli.ByteSize(dev.DefaultMemory), ""
	cmd := &cobra.Command{
		Use:     "dev",
		Example: "almanac dev\nalmanac dev --at 2030-01-01T00:00:00Z",
		Short:   "Run an in-memory node whose time you can advance",
		Long: `Run a development node. It listens only on loopback, keeps its data in memory, and forgets
everything when it stops. "almanac dev advance" moves its time forward, so that you can test a
reminder that is due next week without waiting.`,
		Args: cobra.ArbitraryArgs,
		RunE: func(cmd *cobra.Command, args []string) (err error) {
			if len(args) > 0 {
				return cli.Group(cmd, args)
			}
			if o.Memory = max(1, int64(memory)); cmd.Flags().Changed("at") {
				if o.At, err = cli.ParseWhen(at, time.Now(), cli.LocalZone()); err != nil {
					return cli.Usage(err, "")
				}
			}
			if err := o.Validate(); err != nil {
				return cli.Usage(err, "")
			}
			return runDev(cmd.Context(), a, o)
		},
	}
	flags := cmd.Flags()
	flags.StringVar(&at, "at", "", "the cluster's first time, from 2000 to 2200 (default: now)")
	flags.StringVar(&o.Listen, "listen", devListen, "loopback address for gRPC clients")
	flags.StringVar(&o.HTTP, "http", "127.0.0.1:7402", "loopback address for the dashboard and the HTTP API")
	flags.Var(&memory, "memory", "memory budget; the node rejects new data when its stores reach half of it")
	cmd.AddCommand(newAdvanceCommand(a), newNowCommand(a))
	return cmd
}

func runDev(ctx context.Context, a *cli.App, o dev.Options) error {
	o.Logger = slog.New(slog.NewTextHandler(redirectStderr(a), &slog.HandlerOptions{Level: slog.LevelWarn}))
	ctx, stop := cli.UntilHangup(ctx)
	defer stop()
	n, err := dev.Start(ctx, o)
	if err != nil {
		return err
	}
	defer n.Stop()
	endpoints := ""
	if n.Address() != devListen {
		endpoints = " --endpoints " + n.Address()
	}
	fmt.Fprintf(a.Err, `almanac %s: development node at %s; its data is lost when it stops
dashboard: http://%s/

Try these commands in another terminal:
  almanac topic create reminders%[4]s
  almanac event publish reminders hello --in 1d%[4]s
  almanac dev advance 1d%[4]s
`, version, n.Address(), n.HTTPAddress(), endpoints)
	select {
	case <-ctx.Done():
		return nil
	case err := <-n.Failed():
		return err
	}
}

func newAdvanceCommand(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:     "advance DURATION|TIME|next",
		Example: "almanac dev advance 1d\nalmanac dev advance 2030-01-07T09:00:00Z\nalmanac dev advance next",
		Short:   "Move a development node's time forward",
		Long: `Move a development node's time forward: by a duration, to a time, or to the next pending event.
A time such as "monday 9:00" is relative to the cluster's time.

The advance stops at each due time on the way, at most 100,000 times. When it returns, events are
due and schedules have planned their next runs. It does not wait for subscribers.`,
		Args: cli.CheckArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			return showDevTime(cmd.Context(), a, func(c *client.Client, now time.Time) (time.Time, error) {
				request, err := advanceTarget(args[0], now)
				if err != nil {
					return now, cli.Usage(err, "")
				}
				return a.DevAdvance(cmd.Context(), c, request)
			})
		},
	}
}

func advanceTarget(text string, now time.Time) (*almanacv1.DevAdvanceRequest, error) {
	if strings.EqualFold(strings.TrimSpace(text), "next") {
		return &almanacv1.DevAdvanceRequest{Target: &almanacv1.DevAdvanceRequest_Next{Next: true}}, nil
	}
	if d, err := timetext.ParseSpan(text); err == nil {
		return &almanacv1.DevAdvanceRequest{Target: &almanacv1.DevAdvanceRequest_ByMs{ByMs: d.Milliseconds()}}, nil
	}
	to, err := cli.ParseWhen(text, now, cli.LocalZone())
	if err != nil {
		return nil, fault.Wrap(fault.Invalid, err, `the target is not a duration, a time or "next"`).
			WithRemedy(`use a form such as 90m, 1d12h or "monday 9:00"`)
	}
	return &almanacv1.DevAdvanceRequest{Target: &almanacv1.DevAdvanceRequest_ToMs{ToMs: to.UnixMilli()}}, nil
}

func newNowCommand(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:     "now",
		Example: "almanac dev now",
		Short:   "Show a development node's time",
		Args:    cli.CheckArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			return showDevTime(cmd.Context(), a, func(_ *client.Client, now time.Time) (time.Time, error) {
				return now, nil
			})
		},
	}
}

// showDevTime passes a development node's time to f, and prints the time that f returns.
func showDevTime(ctx context.Context, a *cli.App, f func(*client.Client, time.Time) (time.Time, error)) error {
	return a.With(ctx, func(c *client.Client) error {
		now, err := a.DevNow(ctx, c)
		if err == nil {
			now, err = f(c, now)
		}
		if err != nil {
			return err
		}
		ms := now.UnixMilli()
		return a.Details(new(cli.Record).Num("now_ms", ms).As("now", cli.ClockText(ms, cli.LocalZone())))
	})
}
