// Package events implements the commands for topics, events, consumer groups and dead-letter
// queues.
package events

import (
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
)

// NewEventCommand returns the `almanac event` command.
func NewEventCommand(a *cli.App) *cobra.Command {
	event := &cobra.Command{
		Use:     "event",
		Example: "almanac event publish reminders 'call back' --in 5s",
		Short:   "Publish, receive and inspect events; retry, signal and cancel jobs and workflows",
		Long: `Publish, schedule, receive and inspect events. An event is a payload with a due time, stored in
a topic. The event is "pending" until its due time. It then becomes "due", and is delivered to
every consumer group of the topic.

Each job and each workflow is an event too: see "almanac help jobs".`,
		Args: cobra.ArbitraryArgs,
		RunE: cli.Group,
	}
	event.AddCommand(newEventPublishCommand(a), newEventSubscribeCommand(a), newEventListCommand(a),
		newEventGetCommand(a), newEventCountCommand(a), newEventRetryCommand(a), newEventSignalCommand(a),
		newEventCancelCommand(a), newEventRescheduleCommand(a), newEventReplayCommand(a), newEventTailCommand(a))
	return event
}

// whenFlags are the flags that set the due time of an event.
type whenFlags struct {
	at, tz string
	in     time.Duration
}

func (f *whenFlags) add(flags *pflag.FlagSet) {
	flags.StringVar(&f.at, "at", "",
		"due time, such as \"09:00\", \"tomorrow 9:00\", \"2026-11-29 09:00\" or an RFC 3339 time")
	flags.StringVar(&f.tz, "tz", "",
		"time zone for --at and for printed times, such as Europe/Berlin or +01:00 (default: local)")
	cli.SpanVar(flags, &f.in, "in", 0,
		"make the event due after this delay, such as 30m. The delay starts when the cluster accepts the request")
}

// event returns an event with the due time or delay from the flags, and the time zone of --tz.
func (f *whenFlags) event(cmd *cobra.Command) (e client.NewEvent, zone *time.Location, err error) {
	if zone, err = cli.ZoneNamed(f.tz); err != nil {
		return e, nil, err
	}
	at, in := cmd.Flags().Changed("at"), cmd.Flags().Changed("in")
	switch {
	case at && in:
		return e, nil, cli.Usagef("--at and --in cannot be combined")
	case in && f.in < 0:
		return e, nil, cli.Usagef("--in must not be negative")
	case in:
		e.Delay = f.in
	case at:
		e.Due, err = cli.ParseDue(f.at, time.Now(), zone)
	}
	return e, zone, err
}

// idAndKeyText formats an event's message ID and ordering key for a line of text output, omitting
// those that are empty.
func idAndKeyText(id string, key []byte) (text string) {
	if id != "" {
		text += " id=" + cli.Printable([]byte(id))
	}
	if len(key) > 0 {
		text += " key=" + cli.Printable(key)
	}
	return text
}
