// Command almanac is Almanac's only binary: it is both the server (`almanac start`) and the
// command-line client. The larger groups of subcommands have their own packages, and package cli
// contains the code that they share.
package main

import (
	"context"
	"os"
	"os/signal"
	"syscall"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
)

func main() {
	a := &cli.App{In: os.Stdin, Out: os.Stdout, Err: os.Stderr, Dial: client.Open}
	os.Exit(untilSignal(func(ctx context.Context) int { return run(ctx, a, os.Args[1:]) }))
}

// untilSignal runs command with a context that the first SIGINT or SIGTERM cancels. A second signal
// terminates the process immediately.
func untilSignal(command func(context.Context) int) int {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	context.AfterFunc(ctx, stop)
	return command(ctx)
}
