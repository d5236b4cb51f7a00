package main

import (
	"context"

	"github.com/spf13/cobra"

	"github.com/almanacdb/almanac/cmd/almanac/access"
	"github.com/almanacdb/almanac/cmd/almanac/backup"
	"github.com/almanacdb/almanac/cmd/almanac/bench"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
	"github.com/almanacdb/almanac/cmd/almanac/cluster"
	"github.com/almanacdb/almanac/cmd/almanac/etcdimport"
	"github.com/almanacdb/almanac/cmd/almanac/events"
	"github.com/almanacdb/almanac/cmd/almanac/keys"
	"github.com/almanacdb/almanac/cmd/almanac/outbox"
	"github.com/almanacdb/almanac/internal/server/logging"
)

// commands lists the top-level commands.
var commands = []func(*cli.App) *cobra.Command{
	newStartCommand,
	newInitCommand,
	newDemoCommand,
	newDevCommand,
	keys.NewCommand,
	keys.NewTxnCommand,
	cluster.NewKeyspaceCommand,
	events.NewTopicCommand,
	events.NewEventCommand,
	events.NewScheduleCommand,
	events.NewGroupCommand,
	events.NewDeadLettersCommand,
	outbox.NewCommand,
	backup.NewCommand,
	backup.NewRestoreCommand,
	etcdimport.NewCommand,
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

const rootHelp = `Almanac is a distributed key-value store with a built-in event scheduler. It stores keys
together with their past versions. It also stores events, and delivers each event at its due
time. To try Almanac, run "almanac demo". To run a server, use "almanac start".

Output: results go to stdout. Messages and progress go to stderr.

JSON output: with -o json, each result is one JSON object on its own line. An event's position
(its place in a partition) is a string. A revision (the timestamp of a write) appears twice: as
a number in <field>, and as a string in <field>_str. A value that is not valid UTF-8 appears
base64-encoded in <field>_base64.

Times: use RFC 3339, milliseconds since 1970, or a form such as "2026-11-29 09:00",
"29.11.2026 9:00", "Nov 29 9am", "monday 17:30", "tomorrow 9:00" or "09:00". Times are in the
local time zone. For another zone, pass --tz or append it, as in "9:00 +0530" or
"9:00 Asia/Kolkata". The default output of date, Go, Java, JavaScript and Python also works.
Ambiguous dates such as 01/02/2027 or 202803150800 are rejected. Times that a daylight saving
change skips or repeats are also rejected. If a flag expects a time in the past, "monday" means
last Monday.

Durations: use a form such as 100ms, 90m, 1d12h, 2w or PT15M. A day is 24 hours.

Sizes: 512MiB, 256Mi and 512m use powers of 1024. 1GB and 1G use powers of 1000.

Connecting: a command fails if it cannot connect to any node within 3 seconds. To change this
timeout, pass --request-timeout.

Default limits:
  key            4 KiB
  etcd request   1.5 MiB
  event payload  4 MiB
  event batch    16 MiB and 10,000 events
  due time       up to 100 years ahead

Exit codes: 0 success, 1 error, 2 invalid usage, 3 timeout.`

// run executes one command line and returns its exit code.
func run(ctx context.Context, a *cli.App, args []string) int {
	code := a.Run(ctx, newRootCommand(a), args)
	// "almanac start" replaces a.Err with a buffered log writer. Flush it before the process exits.
	if log, ok := a.Err.(*logging.Writer); ok {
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
