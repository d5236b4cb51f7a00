package cli

import (
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"
)

// NewHelpTopic returns a command that only prints a text. It rejects arguments, because a script
// that runs "almanac jobs cancel" must not see a success.
func NewHelpTopic(name, summary, text string) *cobra.Command {
	topic := &cobra.Command{
		Use: name, Short: summary, Long: text, Hidden: true, Args: checkTopicArgs,
		RunE: func(cmd *cobra.Command, _ []string) error { return cmd.Help() },
	}
	topic.SetHelpTemplate("{{.Long}}\n")
	// The flags of the intended command are unknown to the topic, but are not the mistake.
	topic.SetFlagErrorFunc(func(cmd *cobra.Command, err error) error {
		if args := cmd.Flags().Args(); len(args) > 0 {
			return checkTopicArgs(cmd, args)
		}
		return flagError(cmd, err)
	})
	return topic
}

// IsHelpTopic reports whether NewHelpTopic has created a command.
func IsHelpTopic(cmd *cobra.Command) bool { return cmd.Hidden && cmd.Parent() == cmd.Root() }

// checkTopicArgs suggests the commands that a topic mentions and its first argument resembles.
func checkTopicArgs(topic *cobra.Command, args []string) error {
	if len(args) == 0 {
		return nil
	}
	near := slices.DeleteFunc(commandsLike(topic, args[0]), func(path string) bool {
		return !strings.Contains(topic.Long, path)
	})
	hint := didYouMean(near)
	if hint == "" {
		hint = fmt.Sprintf("%q prints the topic, and \"almanac help\" lists the commands", "almanac help "+topic.Name())
	}
	return Usage(fmt.Errorf("unknown command %q: %s is only a help topic",
		topic.CommandPath()+" "+args[0], topic.Name()), hint)
}

// CheckHelpArgs rejects the arguments of "almanac help" unless they name a command or a topic.
func CheckHelpArgs(help *cobra.Command, args []string) error {
	cmd, rest, err := help.Root().Find(args)
	switch {
	case err != nil || len(rest) == 0:
		return err
	case IsHelpTopic(cmd):
		return checkTopicArgs(cmd, rest)
	case !cmd.HasSubCommands():
		return nil // The rest are arguments of the command.
	}
	near := append(commandsLike(cmd, rest[0]), topicsLike(cmd, rest[0])...)
	for i, path := range near {
		near[i] = helpFor(path)
	}
	hint := didYouMean(near)
	if hint == "" {
		hint = fmt.Sprintf("%q lists the choices", helpFor(cmd.CommandPath()))
	}
	return Usage(fmt.Errorf("there is no command or help topic %q", strings.Join(args, " ")), hint)
}

// topicsLike returns the topics below cmd whose names resemble a word, or whose summaries have it.
func topicsLike(cmd *cobra.Command, word string) (near []string) {
	for _, c := range cmd.Commands() {
		if IsHelpTopic(c) && (similar(word, c.Name()) || strings.Contains(c.Short, " "+word)) {
			near = append(near, c.CommandPath())
		}
	}
	return near
}

// helpFor turns "almanac kv get" into "almanac help kv get".
func helpFor(path string) string { return strings.Replace(path, "almanac", "almanac help", 1) }
