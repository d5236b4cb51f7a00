package events

import (
	"context"
	"errors"
	"fmt"

	"github.com/spf13/cobra"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
)

// withResumeAll adds the flag --all to the command that resumes one group.
func withResumeAll(a *cli.App, cmd *cobra.Command) *cobra.Command {
	all := cmd.Flags().Bool("all", false,
		"resume all paused groups of all topics, as after a restore. Omit TOPIC and --group with this flag")
	cmd.Example += "\nalmanac group resume --all"
	cmd.Args = func(cmd *cobra.Command, args []string) error {
		if !*all {
			return cli.CheckArgs(cmd, args)
		}
		if len(args) > 0 || cmd.Flags().Changed("group") {
			return cli.Usagef("--all resumes the groups of all topics, so it cannot be combined with TOPIC or --group")
		}
		return nil
	}
	resumeOne := cmd.RunE
	cmd.RunE = func(cmd *cobra.Command, args []string) error {
		if !*all {
			return resumeOne(cmd, args)
		}
		return a.With(cmd.Context(), func(c *client.Client) error { return resumeAll(cmd.Context(), a, c) })
	}
	return cmd
}

// resumeAll resumes the paused groups of all topics. A topic that fails does not stop the others.
func resumeAll(ctx context.Context, a *cli.App, c *client.Client) error {
	topics, err := c.Events.ListTopics(ctx)
	if err != nil {
		return err
	}
	var failures []error
	var records []*cli.Record
	for _, topic := range topics {
		resumed, err := resumeTopic(ctx, c, topic.Name)
		records = append(records, resumed...)
		if ctx.Err() != nil {
			return ctx.Err()
		}
		if err != nil {
			failures = append(failures, fmt.Errorf("topic %q: %w", topic.Name, err))
		}
	}
	if err := a.List(records); err != nil {
		return err
	}
	if len(failures) > 0 {
		return cli.Partial(errors.Join(failures...), "to resume the remaining groups, run the command again")
	}
	if len(records) == 0 {
		a.Note("no group is paused")
	}
	return nil
}

// resumeTopic resumes the paused groups of a topic, and returns a record for each.
func resumeTopic(ctx context.Context, c *client.Client, topic string) (resumed []*cli.Record, _ error) {
	groups, err := c.Groups.List(ctx, topic)
	if err != nil {
		return nil, err
	}
	for _, g := range groups {
		if !g.GetPolicy().GetPaused() {
			continue
		}
		request := &almanacv1.GroupsAlterRequest{
			Topic: topic, Group: g.GetName(), Policy: &almanacv1.GroupPolicy{Paused: new(false)},
		}
		altered, err := c.Groups.Alter(ctx, request)
		if err != nil {
			return resumed, err
		}
		resumed = append(resumed, groupRecord(topic, altered))
	}
	return resumed, nil
}
