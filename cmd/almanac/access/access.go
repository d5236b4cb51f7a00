// Package access has the commands that say who may do what: users, roles, tokens, and the switch.
package access

import (
	"fmt"

	"github.com/spf13/cobra"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
)

// grantsHelp says how grants are written.
const grantsHelp = `
Grants are written like this:
  read:shop/orders/17    one key of the keyspace shop; also write:
  read:shop/orders/*     all keys that begin like this
  write:shop/[a,m)       the keys from a up to m, without m
  publish:mail-*         a topic, or all that begin like this; also subscribe:
  manage:shop/*          make, change and delete the keyspace shop
  manage:mail            make, change and delete the topic mail
  view                   see the state of the cluster
  admin                  change it, and who may do what`

// NewCommand returns almanac access.
func NewCommand(a *cli.App) *cobra.Command {
	access := &cobra.Command{
		Use:     "access",
		Example: "almanac access check ann read:shop/orders/17",
		Short:   "Switch rights on and off, and explain them",
		Args:    cobra.ArbitraryArgs,
		RunE:    cli.Group,
	}
	access.AddCommand(newSetCommand(a, "on", true, "From now on, let users do only what they were granted"),
		newSetCommand(a, "off", false, "Let everybody do everything"), newCheckCommand(a))
	return access
}

func newSetCommand(a *cli.App, name string, on bool, short string) *cobra.Command {
	return &cobra.Command{
		Use:     name,
		Short:   short,
		Example: "almanac access " + name + " --token-file root.token",
		Args:    cli.CheckArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			return a.With(cmd.Context(), func(c *client.Client) error {
				r, err := c.Access.Set(cmd.Context(), on)
				if err != nil {
					return err
				}
				return a.Emit(a.Out, (&cli.Record{}).Flag("on", on).Str("pending", r.GetPending()),
					"access is "+name+pendingSuffix(r.GetPending()))
			})
		},
	}
}

// pendingSuffix adds what nodes have yet to do, if there is anything.
func pendingSuffix(pending string) string {
	if pending == "" {
		return ""
	}
	return ", but " + pending
}

// warnPending prints what nodes have yet to do.
func warnPending(a *cli.App, pending string) {
	if pending != "" {
		fmt.Fprintf(a.Err, "the change is made, but %s\n", pending)
	}
}

func newCheckCommand(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:     "check USER GRANT",
		Short:   "Say whether a user may do something, and why",
		Long:    "Say whether a user may do something, and why.\n" + grantsHelp,
		Example: "almanac access check ann read:shop/orders/17",
		Args:    cli.CheckArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			return a.With(cmd.Context(), func(c *client.Client) error {
				r, err := c.Access.Check(cmd.Context(), args[0], args[1])
				if err != nil {
					return err
				}
				is := "allowed"
				if !r.GetAllowed() {
					is = "refused"
				}
				return a.Emit(a.Out, (&cli.Record{}).Flag("allowed", r.GetAllowed()).Str("because", r.GetBecause()),
					is+": "+r.GetBecause())
			})
		},
	}
}

// NewWhoAmICommand returns almanac whoami.
func NewWhoAmICommand(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:     "whoami",
		Short:   "Show which user you prove to be, and what you may do",
		Example: "almanac whoami --token-file ann.token",
		Args:    cli.CheckArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			return a.With(cmd.Context(), func(c *client.Client) error {
				w, err := c.Access.WhoAmI(cmd.Context())
				if err != nil {
					return err
				}
				r := (&cli.Record{}).Str("user", w.GetUser()).Texts("grants", w.GetGrants(), " ")
				if w.GetUser() == "root" && len(w.GetGrants()) == 0 {
					r.Shown("all")
				}
				r.Flag("on", w.GetOn()).Named("access is on")
				return a.Details(addExpiry(r, w.GetEndMs()))
			})
		},
	}
}

// addExpiry adds when a proof ends.
func addExpiry(r *cli.Record, ms int64) *cli.Record {
	text := "never"
	if ms != 0 {
		text = cli.ClockText(ms, cli.LocalZone())
	}
	return r.Num("end_ms", ms).As("ends", text)
}

func list[T any](a *cli.App, all []T, record func(T) *cli.Record) error {
	records := make([]*cli.Record, len(all))
	for i, x := range all {
		records[i] = record(x)
	}
	return a.List(records)
}

func userRecord(u *almanacv1.User) *cli.Record {
	return (&cli.Record{}).Str("user", u.GetName()).Texts("roles", u.GetRoles(), " ").
		Texts("grants", u.GetGrants(), " ")
}

func roleRecord(r *almanacv1.Role) *cli.Record {
	return (&cli.Record{}).Str("role", r.GetName()).Texts("grants", r.GetGrants(), " ")
}

func tokenRecord(t *almanacv1.Token) *cli.Record {
	return addExpiry((&cli.Record{}).Str("token", t.GetName()).Str("user", t.GetUser()), t.GetEndMs()).
		Texts("grants", t.GetGrants(), " ")
}
