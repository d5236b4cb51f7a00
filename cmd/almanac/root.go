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

const rootHelp = `Almanac is a distributed key-value store with a built-in event scheduler. It stores keys with
their past versions, and events that it delivers when they are due. To try it, run
"almanac demo". To run a server, use "almanac start".

Output: results go to stdout, messages and progress to stderr. With -o json, each result is one
JSON object on its own line. Event positions are strings. Revisions are numbers, repeated as
strings in <field>_str. Bytes that are not valid UTF-8 appear in <field>_base64.

Times: use RFC 3339, milliseconds since 1970, or a form such as "2026-11-29 09:00",
"29.11.2026 9:00", "Nov 29 9am", "monday 17:30", "tomorrow 9:00" or "09:00". A time is local
unless you pass --tz or append an offset, as in "9:00 +0530". Ambiguous dates (01/02/2027) are
rejected, and so are times that a daylight saving change skips or repeats. Where a time must be
in the past, "monday" means last Monday.

Durations: 100ms, 90m, 1d12h or 2w. A day is 24 hours.

Sizes: 512MiB, 256Mi and 512m use powers of 1024; 1GB and 1G use powers of 1000.

Connecting: if no node responds, a command fails after 3 seconds, or after --request-timeout if
you pass that flag.

Default limits: 4 KiB per key, 1.5 MiB per etcd request, 4 MiB per event payload, and 16 MiB or
10,000 events per batch. An event can be scheduled up to 100 years ahead.

Exit codes: 0 success, 1 error, 2 invalid usage, 3 timeout.`

// run executes one command line and returns its exit code.
func run(ctx context.Context, a *cli.App, args []string) int {
	code := a.Run(ctx, newRootCommand(a), args)
	if log, ok := a.Err.(*logging.Writer); ok { // "almanac start" has installed its log writer, which must be drained
		log.Close(logDrainTimeout)
	}
	return code
}

func newRootCommand(a *cli.App) *cobra.Command {
	root := &cobra.Command{
		Use:           "almanac",
		Short:         "A distributed key-value store with a built-in event scheduler",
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
