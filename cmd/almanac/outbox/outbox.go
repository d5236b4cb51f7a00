// Package outbox implements `almanac outbox`: the commands that install, relay and inspect a
// transactional outbox in PostgreSQL.
package outbox

import (
	"cmp"
	"context"
	"errors"
	"io"
	"os"
	"slices"
	"strings"
	"time"

	"github.com/spf13/cobra"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
	"github.com/almanacdb/almanac/internal/connector/outbox"
)

// NewCommand returns the command `almanac outbox`.
func NewCommand(a *cli.App) *cobra.Command {
	cmd := &cobra.Command{
		Use:     "outbox",
		Short:   "Publish and cancel events in PostgreSQL transactions",
		Example: "  almanac outbox relay --keyspace outbox --database postgres://shop@localhost/shop",
		Args:    cobra.ArbitraryArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			return withoutPassword(cli.Group(cmd, args), "unknown command")
		},
	}
	cmd.SetFlagErrorFunc(func(cmd *cobra.Command, err error) error {
		return withoutPassword(cmd.Root().FlagErrorFunc()(cmd, err), "invalid flag")
	})
	cmd.AddCommand(newSchemaCommand(a), newRelayCommand(a), newStatusCommand(a), newAdoptCommand(a))
	return cmd
}

// database is the value of the flag --database.
type database struct{ address string }

func (d *database) flag(cmd *cobra.Command) {
	// The variable is not the flag's default, because the help would print its password.
	cmd.Flags().StringVar(&d.address, "database", "",
		"PostgreSQL `URL` or connection string. Variables such as PGHOST and PGPASSWORD supply its missing parts "+
			"(env DATABASE_URL)")
}

func (d *database) open(ctx context.Context, a *cli.App) (*outbox.Database, error) {
	address := cmp.Or(d.address, os.Getenv("DATABASE_URL"))
	if cmp.Or(address, os.Getenv("PGHOST"), os.Getenv("PGDATABASE"), os.Getenv("PGSERVICE")) == "" {
		return nil, cli.Usage(errors.New("no database is specified"),
			"pass --database, or set DATABASE_URL, PGHOST, PGDATABASE or PGSERVICE")
	}
	return outbox.Open(ctx, address)
}

// withoutPassword replaces a usage error with its summary if it may quote a URL or a connection
// string. Masking only the password would require the mistyped argument to be well-formed.
func withoutPassword(err error, summary string) error {
	if !strings.ContainsAny(err.Error(), "/@=") {
		return err
	}
	return cli.Usage(errors.New(summary+", which is not shown because it may contain a password"),
		"pass the database after the subcommand, as --database URL with two dashes")
}

// noArgs does not quote an unexpected argument, which is probably a URL with a password.
func noArgs(cmd *cobra.Command, args []string) error {
	if len(args) > 0 {
		return cli.Usagef("%s takes no arguments", cmd.CommandPath())
	}
	return nil
}

func newSchemaCommand(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:   "schema",
		Short: "Print the SQL that installs the outbox",
		Long: `Print the SQL that installs the outbox's tables and functions in the schema "almanac".
Pipe it into psql, or paste it into a migration. Applying it again is safe. For the role that
installed it, that adds the functions of a new release, and restricts them again after a restore.`,
		Example: "  almanac outbox schema",
		Args:    noArgs,
		RunE: func(*cobra.Command, []string) error {
			if a.JSON() {
				return a.EmitJSON(new(cli.Record).Str("sql", outbox.Schema))
			}
			_, err := io.WriteString(a.Out, outbox.Schema)
			return err
		},
	}
}

func newStatusCommand(a *cli.App) *cobra.Command {
	var source database
	cmd := &cobra.Command{
		Use:   "status",
		Short: "Show the waiting and failed rows of each topic",
		Long: `Show the waiting and failed rows of each topic, and the error that holds a topic.
The command connects only to PostgreSQL.`,
		Example: "  almanac outbox status --database postgres://shop@localhost/shop",
		Args:    noArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			db, err := source.open(cmd.Context(), a)
			if err != nil {
				return err
			}
			defer db.Close()
			topics, err := db.Status(cmd.Context())
			if err != nil {
				return err
			}
			if err := db.CheckWritable(cmd.Context()); err != nil {
				a.Note(err.Error())
			}
			if len(topics) == 0 {
				a.Note("the outbox is installed, and has not been used yet")
			}
			var records []*cli.Record
			for _, t := range topics {
				age := time.Duration(t.AgeSeconds * float64(time.Second))
				records = append(records, new(cli.Record).
					Str("topic", t.Topic).
					Num("waiting", t.Waiting).
					Num("oldest_age_ms", age.Milliseconds()).As("OLDEST", cli.SpanText(age.Round(time.Second))).
					Num("failed", t.Failed).
					Str("error", t.Error))
			}
			return a.List(records)
		},
	}
	source.flag(cmd)
	return cmd
}

const nothingToAdopt = "PostgreSQL and Almanac agree, so there is nothing to adopt"

func newAdoptCommand(a *cli.App) *cobra.Command {
	var source database
	var options outbox.Options
	var rows string
	var yes bool
	modes := []string{"replay", "keep", "discard"}
	cmd := &cobra.Command{
		Use:   "adopt",
		Short: "Let the relay continue after a restore or a clone",
		Long: `Let the relay continue after PostgreSQL or Almanac was restored or cloned.

The command changes only the topics on which the two sides disagree.

A restore of Almanac loses the calls that were relayed after its backup. --rows replay returns
those that the relay has kept, by default for a day, to the outbox. It then lists the calls whose
effect depends on their timing, such as cancels, which you should review. It refuses a topic that is
missing, has a consumer group that is not paused, or has a gap in its kept rows. You can interrupt
and repeat it. Then start the relay, and resume no group until "almanac outbox status" shows that
no rows wait.

The other modes bring no calls back, and print the time of each topic's last call that has
survived. The waiting rows may have been applied before. With --rows keep, the relay applies them,
possibly for a second time. With --rows discard, they move to the table almanac.outbox_failures.
Both modes ask for confirmation if PostgreSQL has kept any of the lost calls.`,
		Example: "  almanac outbox adopt --rows replay --keyspace outbox --database postgres://shop@localhost/shop",
		Args:    noArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			if !slices.Contains(modes, rows) {
				return cli.Usagef("--rows must be replay, keep or discard")
			}
			db, err := source.open(cmd.Context(), a)
			if err != nil {
				return err
			}
			defer db.Close()
			return a.With(cmd.Context(), func(c *client.Client) error {
				if rows == "replay" {
					return replay(cmd.Context(), a, db, c, options.Keyspace)
				}
				relay := outbox.NewRelay(db, c, options)
				if err := confirmAbandoning(cmd.Context(), a, relay, yes); err != nil {
					return err
				}
				topics, err := relay.Adopt(cmd.Context(), rows == "discard")
				if err != nil {
					return err
				}
				if len(topics) == 0 {
					a.Note(nothingToAdopt)
				}
				var records []*cli.Record
				for _, topic := range topics {
					records = append(records, adoptionRecord(topic, rows))
				}
				return a.List(records)
			})
		},
	}
	source.flag(cmd)
	cli.KeyspaceVar(cmd.Flags(), &options.Keyspace)
	cli.YesFlag(cmd, &yes)
	cmd.Flags().StringVar(&rows, "rows", "",
		"replay the lost rows, or only keep or discard the waiting ones (required)")
	_ = cmd.RegisterFlagCompletionFunc("rows", // the flag exists
		cobra.FixedCompletions(modes, cobra.ShellCompDirectiveNoFileComp))
	return cmd
}

func adoptionRecord(a outbox.Adoption, rows string) *cli.Record {
	var afterMS int64
	var text string
	switch {
	case !a.Lost:
		text = "none"
	case a.LostAfter.IsZero():
		text = "all that were relayed"
	default:
		afterMS = a.LostAfter.UnixMilli()
		text = "those relayed after " + cli.ClockText(afterMS, time.Local)
	}
	return new(cli.Record).Str("topic", a.Topic).Str("rows", rows).
		Flag("lost", a.Lost).Num("lost_after_ms", afterMS).As("LOST CALLS", text)
}
