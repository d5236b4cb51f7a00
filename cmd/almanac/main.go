// Command almanac is the only binary of Almanac. It runs a node, and it has the commands that talk
// to nodes. Those with subcommands have packages of their own, and package cli has what all share.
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

// untilSignal runs a command with a context that ends at the first signal to stop. The second
// signal ends the process at once.
func untilSignal(command func(context.Context) int) int {
	ctx, stop := signal.NotifyContext(context.Background(), os.Interrupt, syscall.SIGTERM)
	defer stop()
	context.AfterFunc(ctx, stop)
	return command(ctx)
}
