package main

import (
	"context"

	"github.com/spf13/cobra"

	"github.com/almanacdb/almanac/cmd/almanac/access"
	"github.com/almanacdb/almanac/cmd/almanac/backup"
	"github.com/almanacdb/almanac/cmd/almanac/bench"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
	"github.com/almanacdb/almanac/cmd/almanac/cluster"
	"github.com/almanacdb/almanac/cmd/almanac/events"
	"github.com/almanacdb/almanac/cmd/almanac/keys"
	"github.com/almanacdb/almanac/internal/server/logging"
)

// commands lists the top-level commands.
var commands = []func(*cli.App) *cobra.Command{
	newStartCommand,
	newInitCommand,
	newDemoCommand,
	keys.NewCommand,
	keys.NewTxnCommand,
	cluster.NewKeyspaceCommand,
	events.NewTopicCommand,
	events.NewEventCommand,
	events.NewGroupCommand,
	events.NewDeadLettersCommand,
	backup.NewCommand,
	backup.NewRestoreCommand,
	cluster.NewCommand,
	cluster.NewTopCommand,
	newCertCommand,
	access.NewCommand,
	access.NewUserCommand,
	access.NewRoleCommand,
	access.NewTokenCommand,
	access.NewWhoAmICommand,
	access.NewLoginCommand,
	bench.NewCommand,
	newVersionCommand,
}

const rootHelp = `Almanac keeps what is, what was, and what happens next: keys with their past
versions, and events with their future times.

Results go to stdout, messages and progress to stderr. With -o json a result is one
JSON object a line; positions are strings, revisions are numbers with a _str beside
them, and bytes that are not UTF-8 stand in <field>_base64.

A time is RFC 3339, milliseconds since 1970, or as people write it: "2026-11-29 09:00",
"29.11.2026 9:00", "Nov 29 9am", "monday 17:30", "tomorrow 9:00", "09:00". It is local,
unless --tz names a zone or an offset stands behind it: "9:00 +0530". A date with two
meanings (01/02/2027) is refused, and so is a time that does not exist or comes twice
because clocks change. Where only the past can be meant, monday is the last one.
Durations are written like 90m, 1d12h, 2w, 100ms; a day is 24 hours.
Sizes are written like 512MiB, 256Mi or 512m (powers of 1024), or like 1GB or 1G (of 1000).

If no node answers, a command gives up after 3 seconds, or after --request-timeout if you
give it.

Default limits: a key has at most 4 KiB, an etcd request 1.5 MiB, an event's payload
4 MiB, a batch 16 MiB or 10,000 events; a due time lies at most 100 years ahead.

Exit codes: 0 done, 1 error, 2 usage, 3 the deadline passed.`

// run executes one command line and returns its exit code.
func run(ctx context.Context, a *cli.App, args []string) int {
	code := a.Run(ctx, newRootCommand(a), args)
	if log, ok := a.Err.(*logging.Writer); ok { // a node has run
		log.Close(logDrainTimeout)
	}
	return code
}

func newRootCommand(a *cli.App) *cobra.Command {
	root := &cobra.Command{
		Use:           "almanac",
		Short:         "A distributed database for what is, what was, and what happens next",
		Long:          rootHelp,
		Args:          cobra.ArbitraryArgs,
		RunE:          cli.Group,
		Version:       versionText(),
		SilenceErrors: true,
		SilenceUsage:  true,
	}
	root.SetVersionTemplate("{{.Version}}\n")
	a.Flags(root)
	for _, command := range commands {
		root.AddCommand(command(a))
	}
	return root
}
