package keys

import (
	"encoding/json"
	"fmt"

	"github.com/spf13/cobra"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
	"github.com/almanacdb/almanac/internal/core/printable"
)

// NewTxnCommand returns the `almanac txn` command.
func NewTxnCommand(a *cli.App) *cobra.Command {
	var file string
	var exitCode bool
	cmd := &cobra.Command{
		Use:   "txn",
		Short: "Run a script that changes keys and events in one atomic transaction",
		Long: `Run a script that changes keys and events in one atomic transaction. The script is read from
stdin, or from the file given by --file. It has one statement per line.

Control statements:
  in KEYSPACE     use this keyspace for the statements that follow
  if CONDITION    run the script only if CONDITION holds; with several "if" lines, all must hold
  else            run the statements after this line instead if a condition does not hold

Statements on keys:
  put KEY VALUE   write a key
  get KEY         read and print a key
  get KEY to END  read the keys from KEY (inclusive) to END (exclusive)
  get KEY prefix  read all keys that start with KEY
  del KEY         delete a key
  del KEY to END  delete the keys from KEY (inclusive) to END (exclusive)
  del KEY prefix  delete all keys that start with KEY

Statements on events:
  publish TOPIC PAYLOAD [in DURATION | at TIME] [id ID] [key KEY] [unique unfinished]
          [only if CONDITION]
      publish an event that is due now, after DURATION, or at TIME; "unique" is the same as the
      flag --unique of "almanac event publish"
  cancel TOPIC id ID [key KEY] [if unfinished | if pending]
      cancel an event
  move TOPIC id ID [key KEY] (in DURATION | at TIME)
      change the due time of an event

In the statements on events, ID is the event's message ID, and KEY is its ordering key. To
cancel or move an event that has an ordering key, you must include "key KEY".

A CONDITION has one of these forms:
  KEY exists
  KEY absent
  KEY FIELD OP OPERAND

OP is one of =, !=, < and >. FIELD is one of:
  value    the key's value
  version  the key's version number
  create   the revision (timestamp) at which the key was created
  mod      the revision at which the key was last modified

Example script:
  in shop
  if orders/17 value = open
  put orders/17 paid
  del carts/17
  publish receipts "order 17" in 1m id r-17
  publish reminders "order 17" in 30m only if orders/17 value = paid and parcels/17 absent
  cancel reminders id pay-17 if unfinished
  move reminders id ship-17 in 2h
  else
  get orders/17

Comparisons: values compare as bytes, not as numbers. For example, 9 > 50 is true.

Missing keys: every comparison with the value of a missing key is false, even with !=. The
fields "version", "create" and "mod" of a missing key are 0. To test that a key does not exist,
write "KEY absent".

Conditional delivery: a condition after "only if" is checked later, at the event's due time. The
event is delivered only if the condition holds at that time. To require several conditions, join
them with "and".

Events that are no longer pending: "cancel" and "move" fail the whole script if the event is
already due or does not exist. With "if unfinished", "cancel" never fails, and also stops a job
that is queued, snoozed or in backoff. With "if pending", it leaves such a job alone.

Reading your own writes: "get" sees the writes of earlier statements in the script. Those writes
are not committed yet, so their revision is shown as 0.

Quoting: put quotes around any word that contains spaces. Double quotes support escapes such as
\n, and single quotes do not. To use the contents of a file as a value, write @FILE. A # starts
a comment.

Exit code: by default, the exit code is 0 even if a condition does not hold. To get exit code 1
in that case, pass --exit-code.`,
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
					Remedy: "to see the current values, add \"else\" and a \"get\" statement to the script",
				}
			})
		},
	}
	cmd.Flags().StringVar(&file, "file", "", "read the script from this file")
	cmd.Flags().BoolVar(&exitCode, "exit-code", false, "exit with code 1 if a condition does not hold")
	cli.KeyspaceVar(cmd.Flags(), &a.Keyspace)
	return cmd
}

// warnOfWipes prints a warning for each delete in a script that reached to the end of a keyspace.
// The warning explains how to read the deleted keys. It runs after the script has committed. Unlike
// `kv del`, `txn` cannot ask for confirmation first, because stdin may hold the script.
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
		warning := fmt.Sprintf("line %d deleted %s in keyspace %s; until old versions are garbage-collected, you can "+
			"read the deleted keys with: almanac kv scan --keyspace %[3]s --rev %[4]d", step.line, what, w.keyspace,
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
