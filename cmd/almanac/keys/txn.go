package keys

import (
	"encoding/json"
	"fmt"

	"github.com/spf13/cobra"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
	"github.com/almanacdb/almanac/internal/core/printable"
)

// NewTxnCommand returns almanac txn.
func NewTxnCommand(a *cli.App) *cobra.Command {
	var file string
	var exitCode bool
	cmd := &cobra.Command{
		Use:   "txn",
		Short: "Run a script that changes keys and events in one atomic transaction",
		Long: `Run a script that changes keys and events in one atomic transaction. The script is read from
stdin or --file, and has one statement per line:
  in KEYSPACE                      use this keyspace for the following statements
  if CONDITION                     run the statements only if every condition holds
  else                             run the statements that follow if a condition fails
  put KEY VALUE                    write a key
  del KEY [to END | prefix]        delete a key, a range of keys, or a prefix
  get KEY [to END | prefix]        read and print keys
  publish TOPIC PAYLOAD [in DURATION | at TIME] [id ID] [key KEY] [only if CONDITION]
  cancel TOPIC id ID [key KEY] [if pending]
  move TOPIC id ID [key KEY] (in DURATION | at TIME)     reschedule an event

A CONDITION is "KEY exists", "KEY absent", or KEY followed by value, version, create or mod (the
revisions of its creation and last modification), one of = != < >, and an operand. For example:
  in shop
  if orders/17 value = open
  put orders/17 paid
  del carts/17
  publish receipts "order 17" in 1m id r-17
  publish reminders "order 17" in 30m only if orders/17 value = paid and parcels/17 absent
  cancel reminders id pay-17 if pending
  move reminders id ship-17 in 2h
  else
  get orders/17

Values compare as bytes, not as numbers: 9 > 50 is true. For a missing key, every comparison of
its value is false, even !=, and its version, create and mod are 0. Test for it with absent.

The conditions after "only if", joined by "and", are evaluated when the event is due. Consumer
groups receive the event only if all of them hold. A move, or a cancel without "if pending",
fails the whole script if its event is already due or does not exist. Add "key KEY" to either if
the event has an ordering key.

Put a word that contains spaces in straight quotes: "double quotes" support escapes such as \n,
and 'single quotes' do not. @FILE stands for the contents of a file, and # starts a comment. A
get also sees the script's earlier writes, with revision 0.

The exit code is 0 whether or not the conditions hold, unless you pass --exit-code.`,
		Example: `almanac txn --file pay.txt
almanac txn --keyspace shop --file pay.txt
almanac txn --exit-code --file lock.txt`,
		Args: cli.CheckArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			text, err := a.Content("-", file, "script")
			if err != nil {
				return err
			}
			s, err := parse(text, a.Keyspace)
			if err != nil {
				return cli.Usage(err, "")
			}
			return a.With(cmd.Context(), func(c *client.Client) error {
				var found [][]client.KeyValue
				held, attempts := false, int64(0)
				revision, err := c.Update(cmd.Context(), func(tx *client.Tx) (err error) {
					attempts++
					found, held, err = s.run(cmd.Context(), tx)
					return err
				})
				if err != nil {
					return s.annotateRejection(held, err)
				}
				warnOfWipes(a, s.steps(held), revision)
				if err := printTxn(a, s, held, revision, attempts, found); err != nil || held || !exitCode {
					return err
				}
				return &client.Error{
					Reason: client.ReasonCompareFailed, Message: "a condition of the script does not hold",
					Remedy: "add an else branch with a get to see the current values",
				}
			})
		},
	}
	cmd.Flags().StringVar(&file, "file", "", "read the script from this file")
	cmd.Flags().BoolVar(&exitCode, "exit-code", false, "exit with code 1 if a condition does not hold")
	cli.KeyspaceVar(cmd.Flags(), &a.Keyspace)
	return cmd
}

// warnOfWipes warns about each unbounded delete of a committed script, and explains how to read the
// deleted keys. Unlike `kv del`, `txn` cannot ask for confirmation, because the script may occupy
// stdin.
func warnOfWipes(a *cli.App, steps []step, committed uint64) {
	for _, step := range steps {
		w := step.wipes
		if w == nil {
			continue
		}
		what := "every key"
		if w.from != "" {
			what += fmt.Sprintf(" from %q on", w.from)
		}
		warning := fmt.Sprintf("line %d deleted %s in keyspace %s; until the history is garbage-collected, "+
			"you can read them with: almanac kv scan --keyspace %[3]s --rev %[4]d", step.line, what, w.keyspace,
			committed-1)
		if a.JSON() {
			line, _ := json.Marshal(map[string]string{"warning": warning}) // encoding strings never fails
			fmt.Fprintf(a.Err, "%s\n", printable.JSON(line))
			continue
		}
		fmt.Fprintf(a.Err, "warning: %s\n", warning)
	}
}

func printTxn(a *cli.App, s *script, held bool, revision uint64, attempts int64, found [][]client.KeyValue) error {
	if a.JSON() {
		results := make([]*cli.Record, len(found))
		for i, kvs := range found {
			results[i] = (&cli.Record{}).Objects("kvs", "", records(kvs))
		}
		return a.EmitJSON((&cli.Record{}).Flag("succeeded", held).Revision("revision", revision).
			Num("attempts", attempts).Objects("results", "", results))
	}
	for _, kvs := range found {
		if err := a.List(records(kvs)); err != nil {
			return err
		}
	}
	what := "done"
	switch {
	case held:
	case len(s.els) == 0:
		what = "a condition does not hold, so nothing was done"
	default:
		what = "a condition does not hold, so the else part was done"
	}
	_, err := fmt.Fprintf(a.Out, "%s, revision %d\n", what, revision)
	return err
}

func records(kvs []client.KeyValue) []*cli.Record {
	list := make([]*cli.Record, len(kvs))
	for i := range kvs {
		list[i] = kvRecord(&kvs[i], false)
	}
	return list
}
