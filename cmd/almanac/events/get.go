package events

import (
	"context"
	"fmt"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
)

func newEventGetCommand(a *cli.App) *cobra.Command {
	var f refFlags
	cmd := &cobra.Command{
		Use:   "get TOPIC --id ID",
		Short: "Show one event and its delivery state in each consumer group",
		Long: `Show one event and its delivery state in each consumer group.

Identify the event in one of two ways:
  - By message ID: pass --id. If several ordering keys have that ID, also pass --key.
  - By position (its place in a partition): pass --partition and --at-position. Both values
    are printed by "almanac event publish" and "almanac event list".

Rescheduling gives an event a new position. You can still find the event by its original
position.

For each group, the command shows why the job is not running, its latest ten failed attempts and
its last one, and its steps, signals, progress and result. They can outlast the event, whose state
is then "deleted". The tables shorten long values and errors; -o json prints them whole.

For a workflow, the timeline has a row for each call. A history that a newer client has written
in an unknown format is shown as raw entries.`,
		Example: "almanac event get reminders --id order-17/call",
		Args:    cli.CheckArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			ref, err := f.ref(cmd)
			if err != nil {
				return err
			}
			return a.With(cmd.Context(), func(c *client.Client) error {
				return showEvent(cmd.Context(), a, c, args[0], ref)
			})
		},
	}
	f.add(cmd.Flags())
	return cmd
}

func showEvent(ctx context.Context, a *cli.App, c *client.Client, topic string, ref client.EventRef) error {
	e, groups, err := c.Events.Get(ctx, topic, ref)
	if client.ReasonOf(err) == client.ReasonNotFound {
		return showDeletedEvent(ctx, a, c, topic, ref, err)
	}
	if err != nil {
		return err
	}
	names := make([]string, len(groups))
	texts, objects := make([]string, len(groups)), make([]*cli.Record, len(groups))
	for i, g := range groups {
		names[i] = g.Group
		texts[i], objects[i] = groupStatus(&g)
	}
	// The ID may name a newer event by now.
	records, err := readJobRecords(ctx, c, topic, names, client.EventRef{Partition: e.Partition, Handle: e.Position})
	if err != nil {
		return err
	}
	return printWithRecords(a, storedRecord(topic, &e).Objects("groups", strings.Join(texts, ", "), objects), records)
}

// showDeletedEvent shows the records that have outlasted an event, or else returns notFound.
func showDeletedEvent(
	ctx context.Context, a *cli.App, c *client.Client, topic string, ref client.EventRef, notFound error,
) error {
	groups, err := c.Groups.List(ctx, topic)
	if err != nil && client.ReasonOf(err) != client.ReasonNotFound {
		return err
	}
	names := make([]string, len(groups))
	for i, g := range groups {
		names[i] = g.GetName()
	}
	records, err := readJobRecords(ctx, c, topic, names, ref)
	if err != nil {
		return err
	}
	if len(records) == 0 {
		return notFound
	}
	event := (&cli.Record{}).Str("topic", topic)
	if ref.MessageID != "" {
		event.Str("id", ref.MessageID).Bytes("key", ref.OrderingKey)
	} else {
		event.Num("partition", int64(ref.Partition)).Str("position", ref.Handle.String())
	}
	return printWithRecords(a, event.Str("state", "deleted"), records)
}

func printWithRecords(a *cli.App, event *cli.Record, records []jobRecord) error {
	if a.JSON() && len(records) > 0 {
		objects := make([]*cli.Record, len(records))
		for i, r := range records {
			objects[i] = r.summary().Flag("cancelling", r.Cancelling).Flag("expired", r.Expired).
				Objects("attempts", "", r.attempts()).Objects("timeline", "", r.timeline())
		}
		return a.Details(event.Objects("records", "", objects))
	}
	if err := a.Details(event); err != nil {
		return err
	}
	for _, r := range records {
		if _, err := fmt.Fprintln(a.Out); err != nil {
			return err
		}
		if err := a.Details(r.summary()); err != nil {
			return err
		}
		if err := a.List(r.timeline()); err != nil {
			return err
		}
		if err := printAttempts(a, r); err != nil {
			return err
		}
	}
	return nil
}

func printAttempts(a *cli.App, r jobRecord) error {
	if len(r.Attempts) == 0 {
		return nil
	}
	if _, err := fmt.Fprintln(a.Out); err != nil {
		return err
	}
	return a.List(r.attempts())
}

// groupStatus formats the delivery state of an event in one consumer group, as text and as a record
// for JSON.
func groupStatus(g *client.EventGroup) (text string, r *cli.Record) {
	state, nextLabel := g.State, "again"
	if state == "retrying" && g.Failures == 0 { // The job waits, or was redriven.
		state, nextLabel = "will run again", "at the latest"
	}
	text = cli.Printable([]byte(g.Group)) + " " + state
	times := []struct {
		name, label string
		at          time.Time
	}{{"since_ms", "since", g.Since}, {"until_ms", "until", g.Until}, {"next_ms", nextLabel, g.Next}}
	r = (&cli.Record{}).Str("group", g.Group).Str("state", g.State).Num("failures", int64(g.Failures))
	if g.Failures > 0 {
		text += fmt.Sprintf(" failures=%d", g.Failures)
	}
	for _, t := range times {
		ms := int64(0)
		if !t.at.IsZero() {
			ms = t.at.UnixMilli()
			text += " " + t.label + " " + cli.ClockText(ms, time.Local)
		}
		r.Num(t.name, ms)
	}
	return text, r
}
