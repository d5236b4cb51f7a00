package cli

import (
	"context"
	"os/signal"
	"syscall"
)

// UntilHangup returns a context that ends when the terminal closes, which would otherwise end the
// process at once. Under nohup, it ignores that event.
func UntilHangup(ctx context.Context) (context.Context, context.CancelFunc) {
	if signal.Ignored(syscall.SIGHUP) {
		return context.WithCancel(ctx)
	}
	return signal.NotifyContext(ctx, syscall.SIGHUP)
}
