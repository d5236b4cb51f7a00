package access

import (
	"context"
	"errors"
	"time"

	"github.com/spf13/cobra"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
)

// NewUserCommand returns almanac user.
func NewUserCommand(a *cli.App) *cobra.Command {
	user := &cobra.Command{
		Use:     "user",
		Example: "almanac user add ann read:shop/orders/*",
		Short:   "Say what users may do",
		Args:    cobra.ArbitraryArgs,
		RunE:    cli.Group,
	}
	user.AddCommand(newUserAddCommand(a), newUserAlterCommand(a),
		newDeleteCommand(a, "user", "Delete a user with all his tokens",
			func(ctx context.Context, c *client.Client, name string) (string, error) {
				r, err := c.Access.DeleteUser(ctx, name)
				return r.GetPending(), err
			}),
		newListCommand(a, "user", func(ctx context.Context, c *client.Client) error {
			users, err := c.Access.ListUsers(ctx)
			if err != nil {
				return err
			}
			return list(a, users, userRecord)
		}))
	return user
}

func newUserAddCommand(a *cli.App) *cobra.Command {
	var roles []string
	var file string
	cmd := &cobra.Command{
		Use:     "add USER [GRANT...]",
		Short:   "Make a user",
		Long:    "Make a user. He proves who he is by a password, or by a token: almanac token add.\n" + grantsHelp,
		Example: "almanac user add ann read:shop/orders/* publish:mail-* --role staff",
		Args:    cli.CheckArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			r := &almanacv1.CreateUserRequest{User: &almanacv1.User{Name: args[0], Grants: args[1:], Roles: roles}}
			var err error
			if r.Password, err = readNewPassword(a, cmd, file); err != nil {
				return err
			}
			return a.With(cmd.Context(), func(c *client.Client) error {
				r, err := c.Access.CreateUser(cmd.Context(), r)
				if err != nil {
					return err
				}
				warnPending(a, r.GetPending())
				return a.List([]*cli.Record{userRecord(r.GetUser())})
			})
		},
	}
	cmd.Flags().StringSliceVar(&roles, "role", nil, "a role that he has")
	newPasswordFlag(cmd, &file)
	return cmd
}

func newUserAlterCommand(a *cli.App) *cobra.Command {
	r := &almanacv1.AlterUserRequest{}
	var file string
	var noPassword bool
	cmd := &cobra.Command{
		Use:     "alter USER [GRANT...]",
		Short:   "Grant a user more, or take something away",
		Long:    "Grant a user more, or take something away.\n" + grantsHelp,
		Example: "almanac user alter ann write:shop/orders/* --remove publish:mail-*\nalmanac user alter ann --revoke",
		Args:    cli.CheckArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			r.Name, r.Grants = args[0], args[1:]
			if noPassword && cmd.Flags().Changed(newPasswordFile) {
				return cli.Usage(errors.New("--new-password-file and --no-password are both given"),
					"leave out one of them")
			}
			password, err := readNewPassword(a, cmd, file)
			if err != nil {
				return err
			}
			if noPassword || password != "" {
				r.Password = &password
			}
			return a.With(cmd.Context(), func(c *client.Client) error {
				now, err := c.Access.AlterUser(cmd.Context(), r)
				if err != nil {
					return err
				}
				warnPending(a, now.GetPending())
				return a.List([]*cli.Record{userRecord(now.GetUser())})
			})
		},
	}
	removeFlag(cmd, &r.RemoveGrants)
	cmd.Flags().StringSliceVar(&r.Roles, "role", nil, "a role to add")
	cmd.Flags().StringSliceVar(&r.RemoveRoles, "remove-role", nil, "a role to take away")
	newPasswordFlag(cmd, &file)
	cmd.Flags().BoolVar(&noPassword, "no-password", false, "take the password away")
	cmd.Flags().BoolVar(&r.Revoke, "revoke", false, "end all tokens and certificates that were made for him before")
	return cmd
}

const newPasswordFile = "new-password-file"

// readNewPassword returns the password that --new-password-file names, or "" without that flag. It
// rejects an empty password, because to the API that means no password.
func readNewPassword(a *cli.App, cmd *cobra.Command, file string) (string, error) {
	if !cmd.Flags().Changed(newPasswordFile) {
		return "", nil
	}
	if file == "" {
		return "", cli.Usage(errors.New("--new-password-file must not be empty"), "name a file, or - for stdin")
	}
	password, err := a.ReadPassword(cmd.Context(), file, "password")
	if err == nil && password == "" {
		err = cli.Usage(errors.New("the new password is empty"),
			"supply a password; to remove one, run almanac user alter USER --no-password")
	}
	return password, err
}

// newPasswordFlag adds the flag for the password that a user gets. --password-file is that of the
// caller.
func newPasswordFlag(cmd *cobra.Command, file *string) {
	cmd.Flags().StringVar(file, newPasswordFile, "", "read the new password from this file, or from stdin if it is -")
}

// removeFlag adds the flag for grants to take away. Spans contain commas, so each grant needs a
// flag.
func removeFlag(cmd *cobra.Command, grants *[]string) {
	cmd.Flags().StringArrayVar(grants, "remove", nil, "a grant to take away, as it is listed")
}

// NewRoleCommand returns almanac role.
func NewRoleCommand(a *cli.App) *cobra.Command {
	role := &cobra.Command{
		Use:     "role",
		Example: "almanac role add staff read:shop/*",
		Short:   "Say what users with a role may do",
		Args:    cobra.ArbitraryArgs,
		RunE:    cli.Group,
	}
	role.AddCommand(newRoleAddCommand(a), newRoleAlterCommand(a),
		newDeleteCommand(a, "role", "Delete a role, and take it from all users",
			func(ctx context.Context, c *client.Client, name string) (string, error) {
				r, err := c.Access.DeleteRole(ctx, name)
				return r.GetPending(), err
			}),
		newListCommand(a, "role", func(ctx context.Context, c *client.Client) error {
			roles, err := c.Access.ListRoles(ctx)
			if err != nil {
				return err
			}
			return list(a, roles, roleRecord)
		}))
	return role
}

func newRoleAddCommand(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:     "add ROLE [GRANT...]",
		Short:   "Make a role",
		Long:    "Make a role.\n" + grantsHelp,
		Example: "almanac role add staff read:shop/* view",
		Args:    cli.CheckArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			return a.With(cmd.Context(), func(c *client.Client) error {
				r, err := c.Access.CreateRole(cmd.Context(),
					&almanacv1.CreateRoleRequest{Role: &almanacv1.Role{Name: args[0], Grants: args[1:]}})
				if err != nil {
					return err
				}
				warnPending(a, r.GetPending())
				return a.List([]*cli.Record{roleRecord(r.GetRole())})
			})
		},
	}
}

func newRoleAlterCommand(a *cli.App) *cobra.Command {
	r := &almanacv1.AlterRoleRequest{}
	cmd := &cobra.Command{
		Use:     "alter ROLE [GRANT...]",
		Short:   "Grant the users with a role more, or take something away",
		Long:    "Grant the users with a role more, or take something away.\n" + grantsHelp,
		Example: "almanac role alter staff write:shop/* --remove view",
		Args:    cli.CheckArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			r.Name, r.Grants = args[0], args[1:]
			return a.With(cmd.Context(), func(c *client.Client) error {
				now, err := c.Access.AlterRole(cmd.Context(), r)
				if err != nil {
					return err
				}
				warnPending(a, now.GetPending())
				return a.List([]*cli.Record{roleRecord(now.GetRole())})
			})
		},
	}
	removeFlag(cmd, &r.RemoveGrants)
	return cmd
}

// NewTokenCommand returns almanac token.
func NewTokenCommand(a *cli.App) *cobra.Command {
	token := &cobra.Command{
		Use:     "token",
		Example: "almanac token add billing ann >billing.token",
		Short:   "Make and end proofs of users for programs",
		Args:    cobra.ArbitraryArgs,
		RunE:    cli.Group,
	}
	token.AddCommand(newTokenAddCommand(a),
		newDeleteCommand(a, "token", "End a token",
			func(ctx context.Context, c *client.Client, name string) (string, error) {
				r, err := c.Access.DeleteToken(ctx, name)
				return r.GetPending(), err
			}),
		newListCommand(a, "token", func(ctx context.Context, c *client.Client) error {
			tokens, err := c.Access.ListTokens(ctx)
			if err != nil {
				return err
			}
			return list(a, tokens, tokenRecord)
		}))
	return token
}

func newTokenAddCommand(a *cli.App) *cobra.Command {
	var ttl time.Duration
	cmd := &cobra.Command{
		Use:   "add TOKEN USER [GRANT...]",
		Short: "Make a token, and print what its bearer sends",
		Long: `Make a token, and print what its bearer sends. Nobody can ask for it again. With grants, its
bearer may do no more than these, and no more than the user. Commands take it with --token-file,
and over HTTP it stands in a header: "Authorization: Bearer TOKEN".
` + grantsHelp,
		Example: "almanac token add billing ann --for 90d >billing.token",
		Args:    cli.CheckArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			t := &almanacv1.Token{Name: args[0], User: args[1], Grants: args[2:]}
			if ttl < 0 {
				return cli.Usage(errors.New("--for must not be negative"),
					"leave it out for a token that never expires")
			}
			if ttl > 0 {
				t.EndMs = time.Now().Add(ttl).UnixMilli()
			}
			return a.With(cmd.Context(), func(c *client.Client) error {
				r, err := c.Access.CreateToken(cmd.Context(), &almanacv1.CreateTokenRequest{Token: t})
				if err != nil {
					return err
				}
				warnPending(a, r.GetPending())
				return a.Emit(a.Out, tokenRecord(r.GetToken()).Str("secret", r.GetSecret()), r.GetSecret())
			})
		},
	}
	cli.SpanVar(cmd.Flags(), &ttl, "for", 0, "how long it counts (default: until it is deleted)")
	return cmd
}

func newDeleteCommand(
	a *cli.App, what, short string,
	do func(ctx context.Context, c *client.Client, name string) (pending string, err error),
) *cobra.Command {
	names := map[string]string{"user": "USER", "role": "ROLE", "token": "TOKEN"}
	return &cobra.Command{
		Use:   "delete " + names[what],
		Short: short,
		Example: "almanac " + what + " delete " +
			map[string]string{"user": "ann", "role": "staff", "token": "billing"}[what],
		Args: cli.CheckArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			return a.With(cmd.Context(), func(c *client.Client) error {
				pending, err := do(cmd.Context(), c, args[0])
				if err != nil {
					return err
				}
				warnPending(a, pending)
				return a.Emit(a.Out, (&cli.Record{}).Str(what, args[0]).Flag("deleted", true), "deleted "+args[0])
			})
		},
	}
}

func newListCommand(a *cli.App, what string, show func(ctx context.Context, c *client.Client) error) *cobra.Command {
	return &cobra.Command{
		Use:     "list",
		Short:   "Show all " + what + "s",
		Example: "almanac " + what + " list",
		Args:    cli.CheckArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			return a.With(cmd.Context(), func(c *client.Client) error { return show(cmd.Context(), c) })
		},
	}
}
