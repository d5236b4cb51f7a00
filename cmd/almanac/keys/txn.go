package keys

import (
	"fmt"

	"github.com/spf13/cobra"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
)

// NewTxnCommand returns the `almanac txn` command.
func NewTxnCommand(a *cli.App) *cobra.Command {
	var file string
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
  publish TOPIC PAYLOAD [in DURATION | at TIME] [id ID] [key KEY]
          [replace | unique unfinished] [only if CONDITION]
      publish an event that is due now, after DURATION, or at TIME; "replace" and "unique" are the
      same as those flags of "almanac event publish"
  cancel TOPIC id ID [key KEY] [if unfinished | if pending]
      cancel an event
  move TOPIC id ID [key KEY] (in DURATION | at TIME)
      change the due time of an event

In the statements on events, ID is the event's message ID, and KEY is its ordering key. To
cancel or move an event, you need "key KEY" only if several keys have its ID.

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

Comparisons: values compare as bytes, not as numbers, so a number after "value <" or "value >"
must be in quotes. To order numbers, store them with a fixed width, and write: value > "0050"

Deletes: the KEY and END of "del" must not be empty. To delete all keys, use "almanac kv del".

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

Exit code: if a condition does not hold and the script has no "else", the exit code is 1. To
accept that outcome, end the script with an empty "else".`,
		Example: `almanac txn --file pay.txt
almanac txn --keyspace shop --file pay.txt`,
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
				if err := printTxn(a, s, held, revision, attempts, found); err != nil || held || s.hasElse {
					return err
				}
				return &client.Error{
					Reason: client.ReasonCompareFailed, Message: "a condition of the script does not hold",
					Remedy: `to accept that outcome, end the script with "else"; add "get KEY" to see a current value`,
				}
			})
		},
	}
	cmd.Flags().StringVar(&file, "file", "", "read the script from this file")
	cli.KeyspaceVar(cmd.Flags(), &a.Keyspace)
	return cmd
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
