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
		Short: "Change several keys and events, all or nothing",
		Long: `Change several keys and events, all or nothing. The script comes from stdin or a file, one
statement a line:

  in shop                          keyspace of what follows
  if orders/17 value = open        or version, create, mod, with = != < >; or: exists, absent
  put orders/17 paid
  del carts/17                     also: del KEY to END, del KEY prefix
  get orders/ prefix
  publish receipts "order 17" in 1m id r-17     in SPAN, at TIME, id ID, key KEY: as you need
  publish reminders "order 17" in 30m only if orders/17 value = open and carts/17 absent
  cancel reminders id pay-17 if pending         also: key KEY, if the event has one
  move reminders id ship-17 in 2h  or: at TIME
  else                             done instead if an if does not hold
  get orders/17

Values compare as bytes, not as numbers: 9 > 50 holds. For a missing key no comparison of a value
holds, not even !=. Test for it with absent; its version, create and mod are 0.

The condition after "only if" is evaluated when the event is due. Groups get the event only if
the whole condition holds. A cancel without "if pending" and a move fail the whole script if
their event is already due or does not exist.

Put a word with spaces in straight quotes: "two words\n" has escapes, 'two words' has none.
@FILE is the content of a file, and # starts a comment. A get also finds what the script has
written before it, with 0 as its revision.

The exit code is 0 whether or not the conditions hold, unless you pass --exit-code.`,
		Example: "almanac txn --file pay.txt\nalmanac txn --keyspace shop --file pay.txt\nalmanac txn --exit-code " +
			"--file lock.txt",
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
					Remedy: "add an else part with get to see the current values",
				}
			})
		},
	}
	cmd.Flags().StringVar(&file, "file", "", "read the script from this file")
	cmd.Flags().BoolVar(&exitCode, "exit-code", false, "exit with 1 if a condition does not hold")
	cli.KeyspaceVar(cmd.Flags(), &a.Keyspace)
	return cmd
}

// warnOfWipes reports the unbounded deletes of a committed script, and how to read the deleted
// keys. Unlike "kv del", a script cannot ask for confirmation: it may be the standard input.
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
