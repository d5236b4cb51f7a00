package cli

import (
	"context"
	"fmt"
	"time"

	"github.com/spf13/cobra"

	"github.com/almanacdb/almanac/client"
)

// WaitFlags says how long a command waits for what it began in the cluster.
type WaitFlags struct {
	NoWait  bool
	timeout time.Duration // 0: without end
}

// Flags adds the flags that say how long to wait.
func (w *WaitFlags) Flags(cmd *cobra.Command) {
	cmd.Flags().BoolVar(&w.NoWait, "no-wait", false, "only begin, and do not wait for the end")
	SpanVar(cmd.Flags(), &w.timeout, "timeout", 0,
		"how long to wait; the cluster goes on after that. 0 means until it is done")
}

// pollInterval is the time between two looks at what a command waits for.
const pollInterval = 300 * time.Millisecond

// Until calls look until that is done, and prints how far it is whenever that changes. If the time
// is over first, the error has the remedy: the cluster goes on.
func (w *WaitFlags) Until(
	ctx context.Context, a *App, remedy string, poll func(context.Context) (now string, done bool, err error),
) error {
	if w.NoWait {
		return nil
	}
	if w.timeout > 0 {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, w.timeout)
		defer cancel()
	}
	for lastStatus := ""; ; {
		now, done, err := poll(ctx)
		switch {
		case err != nil && ctx.Err() == nil:
			return err
		case err == nil && done:
			return nil
		case err == nil && now != lastStatus:
			if lastStatus = now; !a.JSON() {
				fmt.Fprintln(a.Err, now)
			}
		}
		select {
		case <-ctx.Done():
			return &client.Error{Reason: client.ReasonDeadline, Message: lastStatus + "; it goes on", Remedy: remedy}
		case <-time.After(pollInterval):
		}
	}
}
