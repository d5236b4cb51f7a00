// Package events has the commands for topics, their events, consumer groups and dead letters.
package events

import (
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
)

// NewEventCommand returns almanac event.
func NewEventCommand(a *cli.App) *cobra.Command {
	event := &cobra.Command{
		Use:     "event",
		Example: "almanac event publish reminders 'call back' --in 5s",
		Short:   "Publish and receive events",
		Args:    cobra.ArbitraryArgs,
		RunE:    cli.Group,
	}
	event.AddCommand(newEventPublishCommand(a), newEventSubscribeCommand(a), newEventListCommand(a),
		newEventGetCommand(a), newEventCountCommand(a),
		newEventCancelCommand(a), newEventRescheduleCommand(a), newEventReplayCommand(a), newEventTailCommand(a))
	return event
}

// whenFlags are the flags that say when an event falls due.
type whenFlags struct {
	at, tz string
	in     time.Duration
}

func (f *whenFlags) add(flags *pflag.FlagSet) {
	flags.StringVar(&f.at, "at", "", "due time, like \"09:00\", \"tomorrow 9:00\", \"2026-11-29 09:00\" or RFC 3339")
	flags.StringVar(&f.tz, "tz", "",
		"time zone of --at and of what is printed, like Europe/Berlin or +01:00 (default: local)")
	cli.SpanVar(flags, &f.in, "in", 0, "due this long after it is accepted")
}

// event returns an event that is due when the flags say, and the time zone of --tz.
func (f *whenFlags) event(cmd *cobra.Command) (e client.NewEvent, zone *time.Location, err error) {
	if zone, err = cli.ZoneNamed(f.tz); err != nil {
		return e, nil, err
	}
	at, in := cmd.Flags().Changed("at"), cmd.Flags().Changed("in")
	switch {
	case at && in:
		return e, nil, cli.Usagef("--at and --in exclude one another")
	case in && f.in < 0:
		return e, nil, cli.Usagef("--in is not negative")
	case in:
		e.Delay = f.in
	case at:
		e.Due, err = cli.ParseDue(f.at, time.Now(), zone)
	}
	return e, zone, err
}

// idAndKeyText returns an event's message id and ordering key as they follow its due time.
func idAndKeyText(id string, key []byte) (text string) {
	if id != "" {
		text += " id=" + cli.Printable([]byte(id))
	}
	if len(key) > 0 {
		text += " key=" + cli.Printable(key)
	}
	return text
}
