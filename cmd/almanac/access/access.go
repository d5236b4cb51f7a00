// Package access implements the commands for authentication and role-based access control: access,
// user, role, token, login and whoami.
package access

import (
	"cmp"
	"fmt"
	"strings"

	"github.com/spf13/cobra"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
)

// grantsHelp describes the syntax of grants. It is appended to several help texts.
const grantsHelp = `
A grant is a permission. These examples show the forms that GRANT can take:
  read:shop/orders/17    read the key "orders/17" in the keyspace "shop"
  read:shop/orders/*     read all keys in "shop" that start with "orders/"
  read:shop/[a,m)        read the keys in "shop" from "a" (inclusive) to "m" (exclusive)
  write:shop/orders/*    write keys; "write:" accepts the same three forms as "read:"
  publish:mail           publish to the topic "mail"
  publish:mail-*         publish to all topics whose names start with "mail-"
  subscribe:mail         subscribe to the topic "mail"
  subscribe:mail-*       subscribe to all topics whose names start with "mail-"
  inspect:mail           read the jobs, events, groups and schedules of "mail", and change
                         nothing; "subscribe:" includes it, and a prefix works here too
  manage:shop/*          create, change and delete the keyspace "shop"
  manage:mail            create, change and delete the topic "mail"
  view                   view the state of the cluster
  admin                  change the cluster and manage permissions`

// NewCommand returns the `almanac access` command.
func NewCommand(a *cli.App) *cobra.Command {
	access := &cobra.Command{
		Use:     "access",
		Example: "almanac access check ann read:shop/orders/17",
		Short:   "Enable, disable and check access control",
		Long: `Enable, disable and check access control. While access control is enabled, clients must
authenticate, and each user has only the permissions granted with "almanac user" and
"almanac role".`,
		Args: cobra.ArbitraryArgs,
		RunE: cli.Group,
	}
	access.AddCommand(newSetCommand(a, "on", true,
		"Enable access control, so that users have only the permissions granted to them"),
		newSetCommand(a, "off", false, "Disable access control, so that every client has all permissions"),
		newCheckCommand(a))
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

// pendingSuffix returns the text ", but " followed by `pending`, for appending to a success
// message. The argument is the server's description of work that the nodes have not finished yet.
// If it is empty, the result is empty too.
func pendingSuffix(pending string) string {
	if pending == "" {
		return ""
	}
	return ", but " + pending
}

// warnPending warns if a change is committed but not yet in effect on all nodes.
func warnPending(a *cli.App, pending string) {
	if pending != "" {
		fmt.Fprintf(a.Err, "the change is committed, but %s\n", pending)
	}
}

func newCheckCommand(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:     "check USER GRANT",
		Short:   "Check whether a user has a permission, and explain the result",
		Long:    "Check whether a user has a permission, and explain why it is allowed or denied.\n" + grantsHelp,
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

// NewWhoAmICommand returns the `almanac whoami` command.
func NewWhoAmICommand(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:     "whoami",
		Short:   "Show the user that you are authenticated as, and your permissions",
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

// addExpiry adds the expiry time of a credential to r. ms is in milliseconds since 1970, and 0
// means that the credential never expires.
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
	var limits []string
	if n := u.GetRateRequests(); n != 0 {
		limits = append(limits, fmt.Sprintf("%d/s", n))
	}
	if n := u.GetRateBytes(); n != 0 {
		limits = append(limits, cli.ByteCount(n)+"/s")
	}
	return (&cli.Record{}).Str("user", u.GetName()).Texts("roles", u.GetRoles(), " ").
		Texts("grants", u.GetGrants(), " ").
		Column("rate limits", cmp.Or(strings.Join(limits, ", "), "-"), (&cli.Record{}).
			Num("rate_requests", int64(u.GetRateRequests())).Num("rate_bytes", int64(u.GetRateBytes())))
}

func roleRecord(r *almanacv1.Role) *cli.Record {
	return (&cli.Record{}).Str("role", r.GetName()).Texts("grants", r.GetGrants(), " ")
}

func tokenRecord(t *almanacv1.Token) *cli.Record {
	return addExpiry((&cli.Record{}).Str("token", t.GetName()).Str("user", t.GetUser()), t.GetEndMs()).
		Texts("grants", t.GetGrants(), " ")
}
