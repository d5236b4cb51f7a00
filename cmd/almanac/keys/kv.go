// Package keys implements the commands that read and write keys: `kv` and `txn`.
package keys

import (
	"bufio"
	"errors"
	"fmt"
	"io"
	"slices"
	"strconv"

	"github.com/spf13/cobra"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
)

// NewCommand returns the `almanac kv` command.
func NewCommand(a *cli.App) *cobra.Command {
	kv := &cobra.Command{
		Use:     "kv",
		Example: "almanac kv get users/ada",
		Short:   "Read, write and delete keys",
		Args:    cobra.ArbitraryArgs,
		RunE:    cli.Group,
	}
	cli.KeyspaceVar(kv.PersistentFlags(), &a.Keyspace)
	kv.AddCommand(newGetCommand(a), newScanCommand(a), newHistoryCommand(a), newWatchCommand(a), newPutCommand(a),
		newDelCommand(a))
	return kv
}

func newGetCommand(a *cli.App) *cobra.Command {
	var prefix, keysOnly, valueOnly, raw bool
	var read readFlags
	var limit int64
	cmd := &cobra.Command{
		Use:   "get KEY [END]",
		Short: "Read one key, an interval of keys, or all keys with a prefix",
		Long: `Read one key, an interval of keys, or all keys with a prefix. To read an interval, pass END. The
interval runs from KEY (inclusive) to END (exclusive).

--consistency selects how fresh the result must be:
  linearizable  read the latest committed data
  at=REVISION   read the data as of that revision (the timestamp of a write); same as --rev
  bounded=AGE   allow data that is stale by at most AGE, such as 5s
  versions=N    allow data that is at most N writes behind; with Raft, the same as linearizable
  local         read a replica's local data, however stale, without contacting other nodes`,
		Example: `almanac kv get users/ada
almanac kv get users/ --prefix
almanac kv get users/ada/photo --raw >ada.png
almanac kv get users/ada --consistency bounded=5s --explain`,
		Args: cli.CheckArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			span, single, err := spanOf(args, prefix)
			switch {
			case err != nil:
				return err
			case keysOnly && valueOnly:
				return cli.Usagef("--keys-only and --value-only cannot be combined")
			case raw && !single:
				return cli.Usagef("--raw writes one value, so it cannot be combined with END or --prefix")
			case limit < 0:
				return cli.Usagef("--limit must not be negative")
			}
			options, info, err := read.options(cmd.Flags())
			if err != nil {
				return err
			}
			if raw && (keysOnly || info != nil || a.JSON()) {
				return cli.Usagef("--raw cannot be combined with --keys-only, --explain or JSON output")
			}
			return a.With(cmd.Context(), func(c *client.Client) error {
				var kvs []client.KeyValue
				if single && !keysOnly {
					kv, err := c.WithKeyspace(a.Keyspace).Get(cmd.Context(), []byte(args[0]), options...)
					if err != nil {
						return err
					}
					if kv != nil {
						kvs = append(kvs, *kv)
					}
				} else {
					o := client.RangeOptions{Limit: limit, KeysOnly: keysOnly}
					result, err := c.WithKeyspace(a.Keyspace).Range(cmd.Context(), span, o, options...)
					if err != nil {
						return err
					}
					kvs = result.KVs
				}
				if raw {
					return printRaw(a, args[0], kvs)
				}
				if single && len(kvs) == 0 && a.StderrIsTerminal() {
					fmt.Fprintf(a.Err, "there is no key %s\n", cli.Printable([]byte(args[0])))
				}
				return printKVs(a, kvs, keysOnly, valueOnly, info)
			})
		},
	}
	flags := cmd.Flags()
	flags.BoolVar(&prefix, "prefix", false, "read all keys that start with KEY")
	read.add(flags)
	flags.Int64Var(&limit, "limit", 0, "maximum number of keys to return; 0 means all")
	flags.BoolVar(&keysOnly, "keys-only", false, "omit the values")
	flags.BoolVar(&valueOnly, "value-only", false, "print only the values, each followed by a newline")
	flags.BoolVar(&raw, "raw", false,
		"write the exact bytes of one value to a file or a pipe, and fail if the key does not exist")
	return cmd
}

func newScanCommand(a *cli.App) *cobra.Command {
	var prefix bool
	var o client.ScanOptions
	cmd := &cobra.Command{
		Use:   "scan [START [END]]",
		Short: "Stream keys in sorted order from one consistent snapshot, without a size limit",
		Long: `Stream any number of keys in order, from one consistent snapshot. Without arguments, the command
reads all keys. With arguments, it reads from START (inclusive) to END (exclusive). Each output
line contains a key, a tab and the key's value.`,
		Example: "almanac kv scan users/ --prefix\nalmanac kv scan --keys-only --reverse",
		Args:    cli.CheckArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			span := client.Prefix(nil)
			switch {
			case prefix && len(args) != 1:
				return cli.Usagef("--prefix requires START and cannot be combined with END")
			case cmd.Flags().Changed("rev") && o.Revision == 0:
				return cli.Usagef("--rev must be greater than 0")
			case prefix:
				span = client.Prefix([]byte(args[0]))
			case len(args) == 2 && args[1] != "":
				span = client.Between([]byte(args[0]), []byte(args[1]))
			case len(args) > 0:
				span = client.From([]byte(args[0]))
			}
			return a.With(cmd.Context(), func(c *client.Client) error {
				out := bufio.NewWriter(a.Out)
				for kv, err := range c.WithKeyspace(a.Keyspace).Scan(cmd.Context(), span, o) {
					if err == nil {
						err = printKV(out, a, &kv, o.KeysOnly)
					}
					if err != nil {
						return errors.Join(err, out.Flush())
					}
				}
				return out.Flush()
			})
		},
	}
	flags := cmd.Flags()
	flags.BoolVar(&prefix, "prefix", false, "read all keys that start with START")
	flags.Uint64Var(&o.Revision, "rev", 0, "read the data as of this revision (the timestamp of a write)")
	flags.BoolVar(&o.Reverse, "reverse", false, "read in descending order of keys")
	flags.BoolVar(&o.KeysOnly, "keys-only", false, "omit the values")
	return cmd
}

// printKV prints one result of a scan.
func printKV(out io.Writer, a *cli.App, kv *client.KeyValue, keysOnly bool) error {
	if a.JSON() {
		return a.Emit(out, kvRecord(kv, keysOnly), "")
	}
	line := kv.Key
	if !keysOnly {
		line = append(append(line, '\t'), kv.Value...)
	}
	_, err := out.Write(append(line, '\n'))
	return err
}

// printRaw writes the value of a single key. A missing key is an error, because empty output would
// pass for an empty value.
func printRaw(a *cli.App, key string, found []client.KeyValue) error {
	if len(found) == 0 {
		return &client.Error{
			Reason:  client.ReasonNotFound,
			Message: "there is no key " + cli.Printable([]byte(key)),
			Remedy:  "check the key and its keyspace; for a deleted key, pass an earlier revision with --rev",
		}
	}
	_, err := a.Out.Write(found[0].Value)
	return err
}

func printKVs(a *cli.App, kvs []client.KeyValue, keysOnly, valueOnly bool, info *client.ReadInfo) error {
	if !a.JSON() && (keysOnly || valueOnly) && info == nil {
		for _, kv := range kvs {
			line := kv.Key
			if valueOnly {
				line = kv.Value
			}
			if _, err := a.Out.Write(append(line[:len(line):len(line)], '\n')); err != nil {
				return err
			}
		}
		return nil
	}
	if info != nil && len(kvs) == 0 {
		return a.List([]*cli.Record{addReadInfo(&cli.Record{}, info)})
	}
	records := make([]*cli.Record, len(kvs))
	for i, kv := range kvs {
		if valueOnly {
			records[i] = (&cli.Record{}).Bytes("value", kv.Value)
		} else {
			records[i] = kvRecord(&kv, keysOnly)
		}
		addReadInfo(records[i], info)
	}
	return a.List(records)
}

func kvRecord(kv *client.KeyValue, keysOnly bool) *cli.Record {
	r := (&cli.Record{}).Bytes("key", kv.Key)
	if !keysOnly {
		r.Bytes("value", kv.Value)
	}
	r.Revision("create_revision", kv.CreateRevision).Revision("mod_revision", kv.ModRevision)
	return r.Num("version", kv.Version)
}

func newPutCommand(a *cli.App) *cobra.Command {
	var ifAbsent bool
	var ifRev uint64
	var file string
	cmd := &cobra.Command{
		Use:   "put KEY [VALUE|-]",
		Short: "Write a key, optionally only if a condition holds",
		Long: `Write a key, optionally only if a condition holds. The command prints the revision (timestamp)
of the write.

To read the value from a file, use --file. To read the value from stdin, pass - as VALUE. If the
value begins with a dash, put -- before the arguments: almanac kv put -- temperature -5`,
		Example: "almanac kv put users/ada 'balance 100'\nalmanac kv put users/ada/photo --file ada.png",
		Args:    cli.CheckArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			compare := cmd.Flags().Changed("if-rev")
			switch {
			case ifAbsent && compare:
				return cli.Usagef("--if-absent and --if-rev cannot be combined")
			case args[0] == "":
				return cli.Usagef("the key must not be empty")
			case file == "" && len(args) < 2:
				return cli.Usagef("argument VALUE is missing")
			case file != "" && len(args) == 2:
				return cli.Usagef("VALUE and --file cannot be combined")
			}
			value, err := a.Content(args[len(args)-1], file, "value")
			if err != nil {
				return err
			}
			return a.With(cmd.Context(), func(c *client.Client) error {
				ctx, key := cmd.Context(), []byte(args[0])
				var revision uint64
				var err error
				switch {
				case ifAbsent:
					revision, err = c.WithKeyspace(a.Keyspace).PutIfAbsent(ctx, key, value)
				case compare:
					revision, err = c.WithKeyspace(a.Keyspace).CompareAndPut(ctx, key, value, ifRev)
				default:
					revision, err = c.WithKeyspace(a.Keyspace).Put(ctx, key, value)
				}
				if err != nil {
					return err
				}
				r := (&cli.Record{}).Revision("revision", revision)
				return a.Emit(a.Out, r, "revision "+strconv.FormatUint(revision, 10))
			})
		},
	}
	cmd.Flags().StringVar(&file, "file", "", "read the value from this file")
	cmd.Flags().BoolVar(&ifAbsent, "if-absent", false, "write only if the key does not exist")
	cmd.Flags().Uint64Var(&ifRev, "if-rev", 0,
		"write only if the key was last modified at this revision. Pass 0 to require that the key does not exist")
	return cmd
}

func newDelCommand(a *cli.App) *cobra.Command {
	var prefix, yes bool
	cmd := &cobra.Command{
		Use:   "del KEY [END]",
		Short: "Delete one key, an interval of keys, or all keys with a prefix",
		Long: `Delete one key, an interval of keys, or all keys with a prefix.

To delete an interval, pass END. The interval runs from KEY (inclusive) to END (exclusive). If
END is the empty string "", the interval runs to the end of the keyspace.

An empty KEY or END may come from an unset variable, so the command then asks for confirmation.
If there is no terminal to ask on, you must pass --yes. This deletes all keys of the keyspace:
  almanac kv del "" --prefix --yes`,
		Example: "almanac kv del users/ada\nalmanac kv del users/ --prefix",
		Args:    cli.CheckArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			span, _, err := spanOf(args, prefix)
			if err != nil {
				return err
			}
			if slices.Contains(args, "") {
				if err := a.Confirm(yes, true, describeOpenDelete(args)); err != nil {
					return err
				}
			}
			if prefix && args[0] == "" {
				span = client.From(nil) // The client refuses to delete an empty prefix.
			}
			return a.With(cmd.Context(), func(c *client.Client) error {
				result, err := c.WithKeyspace(a.Keyspace).Delete(cmd.Context(), span)
				if err != nil {
					return err
				}
				r := (&cli.Record{}).Num("deleted", result.Deleted)
				return a.Emit(a.Out, r, "deleted "+strconv.FormatInt(result.Deleted, 10))
			})
		},
	}
	cmd.Flags().BoolVar(&prefix, "prefix", false, "delete all keys that start with KEY")
	cli.YesFlag(cmd, &yes)
	return cmd
}

// describeOpenDelete describes a delete whose arguments `KEY [END]` include an empty one.
func describeOpenDelete(args []string) string {
	switch {
	case args[0] != "":
		return fmt.Sprintf("deleting all keys from %q on", args[0])
	case len(args) == 2 && args[1] != "":
		return fmt.Sprintf("deleting all keys before %q", args[1])
	}
	return "deleting all keys"
}

// spanOf returns the span that the arguments `KEY [END]` and the flag --prefix select. It also
// reports whether the span is a single key.
func spanOf(args []string, prefix bool) (span client.Span, single bool, err error) {
	switch {
	case prefix && len(args) == 2:
		return span, false, cli.Usagef("END and --prefix cannot be combined")
	case prefix:
		return client.Prefix([]byte(args[0])), false, nil
	case len(args) == 2 && args[1] == "":
		return client.From([]byte(args[0])), false, nil
	case len(args) == 2:
		return client.Between([]byte(args[0]), []byte(args[1])), false, nil
	case args[0] == "":
		return span, false, cli.Usagef("the key must not be empty")
	}
	return client.Key([]byte(args[0])), true, nil
}
