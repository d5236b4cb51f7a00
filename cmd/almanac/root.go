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

type newCommand = func(*cli.App) *cobra.Command

// commandGroups lists the top-level commands, in the groups that the help shows. Package compat
// recognizes a group by the word "Commands" at the start of its title.
var commandGroups = []struct {
	id, title string
	commands  []newCommand
}{
	{"nodes", "Commands that start Almanac:", []newCommand{
		newDemoCommand, newDevCommand, newInitCommand, newStartCommand,
	}},
	{"keys", "Commands for keys and transactions:", []newCommand{
		cluster.NewKeyspaceCommand, keys.NewCommand, keys.NewTxnCommand,
	}},
	{"events", "Commands for jobs, workflows and events (a job is an event, and a queue is a topic):", []newCommand{
		events.NewDeadLettersCommand, events.NewEventCommand, events.NewGroupCommand, outbox.NewCommand,
		events.NewScheduleCommand, events.NewTopicCommand,
	}},
	{"cluster", "Commands that operate a cluster:", []newCommand{
		backup.NewCommand, bench.NewCommand, cluster.NewCommand, etcdimport.NewCommand, backup.NewRestoreCommand,
		cluster.NewTopCommand,
	}},
	{"security", "Commands for security:", []newCommand{
		access.NewCommand, newCertCommand, access.NewLoginCommand, access.NewRoleCommand, access.NewTokenCommand,
		access.NewUserCommand, access.NewWhoAmICommand,
	}},
	{programGroup, "Commands about this program:", []newCommand{newVersionCommand}},
}

// programGroup also gets the commands "help" and "completion", which cobra adds.
const programGroup = "program"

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
	for _, group := range commandGroups {
		root.AddGroup(&cobra.Group{ID: group.id, Title: group.title})
		for _, create := range group.commands {
			cmd := create(a)
			cmd.GroupID = group.id
			root.AddCommand(cmd)
		}
	}
	root.SetHelpCommandGroupID(programGroup)
	root.SetCompletionCommandGroupID(programGroup)
	addHelp(root)
	return root
}
