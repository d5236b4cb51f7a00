package events

import (
	"bytes"
	"encoding/json"
	"errors"
	"fmt"
	"unicode/utf8"

	"github.com/spf13/cobra"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
)

func newEventSignalCommand(a *cli.App) *cobra.Command {
	var f refFlags
	cmd := &cobra.Command{
		Use:   "signal TOPIC NAME [VALUE] --id ID",
		Short: "Send a signal to the jobs of an event",
		Long: `Send a signal to the jobs of an event, in all consumer groups. The signal ends their waits for
NAME, including those that start later. VALUE is JSON, or - to read the JSON from stdin. To see
what a job waits for, use "almanac event get".

Identify the event in one of two ways:
  - By message ID: pass --id. If several ordering keys have that ID, also pass --key.
  - By position (its place in a partition): pass --partition and --at-position. Both values
    are printed by "almanac event publish" and "almanac event list".

The command fails if there is no such event, if the event was cancelled, or if all groups have
finished it. Otherwise, it prints one of these results:
  sent       the signal was stored, and cannot be changed
  duplicate  the event already has a signal with this name, which keeps its value; a workflow
             accepts any number of signals with one name`,
		Example:           `almanac event signal reminders confirmed '{"plan":"pro"}' --id order-17/call`,
		Args:              cli.CheckArgs,
		ValidArgsFunction: cobra.NoFileCompletions,
		RunE: func(cmd *cobra.Command, args []string) error {
			ref, err := f.ref(cmd)
			if err != nil {
				return err
			}
			request := &almanacv1.RecordsSignalRequest{Topic: args[0], Event: refMessage(ref), Name: args[1]}
			if len(args) > 2 {
				request.Value, err = signalValue(a, args[2])
				if err != nil {
					return err
				}
			}
			return a.With(cmd.Context(), func(c *client.Client) error {
				outcome, err := c.Records.Signal(cmd.Context(), request)
				if err != nil {
					return err
				}
				if outcome == almanacv1.RecordOutcome_RECORD_OUTCOME_LATE {
					return &client.Error{
						Reason:  client.ReasonInvalid,
						Message: fmt.Sprintf("the signal %q was not stored, because its job has ended", request.Name),
						Remedy:  "see how it has ended with `almanac event get`",
					}
				}
				answer := "sent"
				if outcome != almanacv1.RecordOutcome_RECORD_OUTCOME_DONE {
					answer = cli.EnumText(outcome, "RECORD_OUTCOME_")
				}
				return a.Emit(a.Out, (&cli.Record{}).Str("answer", answer), answer)
			})
		},
	}
	f.add(cmd.Flags())
	return cmd
}

// signalValue reads the argument VALUE. A signal cannot be replaced, so a value that the worker
// cannot decode would fail every attempt of its job.
func signalValue(a *cli.App, arg string) ([]byte, error) {
	value, err := a.Content(arg, "", "value")
	if err != nil {
		return nil, err
	}
	if !json.Valid(value) || !utf8.Valid(value) {
		return nil, cli.Usage(errors.New("argument VALUE must be JSON"), `write a string with its quotes, as '"yes"'`)
	}
	return bytes.TrimSpace(value), nil
}
