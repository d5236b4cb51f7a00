package cli

import (
	"context"
	"fmt"
	"time"

	"github.com/spf13/cobra"

	"github.com/almanacdb/almanac/client"
)

// WaitFlags holds the flags that control how long a command waits for an asynchronous operation in
// the cluster.
type WaitFlags struct {
	NoWait  bool
	timeout time.Duration // 0 means no limit
}

// Flags registers the flags --no-wait and --timeout on cmd.
func (w *WaitFlags) Flags(cmd *cobra.Command) {
	cmd.Flags().BoolVar(&w.NoWait, "no-wait", false, "start the operation and return without waiting for it to finish")
	SpanVar(cmd.Flags(), &w.timeout, "timeout", 0,
		"how long to wait for the operation to finish; 0 means no limit. A timeout does not cancel the operation")
}

// pollInterval is how often Until checks the progress of an operation.
const pollInterval = 300 * time.Millisecond

// Until waits for an asynchronous operation by calling `poll` repeatedly. It prints the operation's
// status whenever the status changes. If the timeout expires first, Until returns a deadline error,
// with the text `remedy` as advice to the user. The operation itself continues in the cluster.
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
			return &client.Error{
				Reason:  client.ReasonDeadline,
				Message: lastStatus + "; the operation continues in the background",
				Remedy:  remedy,
			}
		case <-time.After(pollInterval):
		}
	}
}
