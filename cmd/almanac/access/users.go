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

// NewUserCommand returns the `almanac user` command.
func NewUserCommand(a *cli.App) *cobra.Command {
	user := &cobra.Command{
		Use:     "user",
		Example: "almanac user add ann read:shop/orders/*",
		Short:   "Manage users and their permissions",
		Args:    cobra.ArbitraryArgs,
		RunE:    cli.Group,
	}
	deleteUser := newDeleteCommand(a, "user", "Delete a user and revoke all of the user's tokens",
		func(ctx context.Context, c *client.Client, name string) (string, error) {
			r, err := c.Access.DeleteUser(ctx, name)
			return r.GetPending(), err
		})
	deleteUser.Long = `Delete a user and revoke all of the user's tokens.

The user root always exists. For root, this command only clears the password and the roles.
The tokens of root stay valid; revoke them with "almanac token delete".`
	user.AddCommand(newUserAddCommand(a), newUserAlterCommand(a), deleteUser,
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
	var limits rates
	cmd := &cobra.Command{
		Use:   "add USER [GRANT...]",
		Short: "Create a user",
		Long: "Create a user. Each GRANT argument gives the user a permission. The user can authenticate with a\n" +
			"password (see --new-password-file) or with a token (see \"almanac token add\").\n" + grantsHelp,
		Example: "almanac user add ann read:shop/orders/* publish:mail-* --role staff",
		Args:    cli.CheckArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			r := &almanacv1.CreateUserRequest{User: &almanacv1.User{Name: args[0], Grants: args[1:], Roles: roles}}
			r.User.RateRequests, r.User.RateBytes = limits.requests, uint64(limits.bytes)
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
				return a.Changed([]*cli.Record{userRecord(r.GetUser())}, "created user %s", args[0])
			})
		},
	}
	cmd.Flags().StringSliceVar(&roles, "role", nil, "role to assign to the user; may be repeated")
	limits.flags(cmd)
	newPasswordFlag(cmd, &file)
	return cmd
}

func newUserAlterCommand(a *cli.App) *cobra.Command {
	r := &almanacv1.AlterUserRequest{}
	var file string
	var noPassword bool
	var limits rates
	cmd := &cobra.Command{
		Use:   "alter USER [GRANT...]",
		Short: "Change a user's permissions, roles, rate limits or password",
		Long: "Change a user's permissions, roles, rate limits or password. Each GRANT argument gives the user a\n" +
			"permission. To take a permission away, use --remove.\n" +
			grantsHelp,
		Example: "almanac user alter ann write:shop/orders/* --remove publish:mail-*\nalmanac user alter ann --revoke",
		Args:    cli.CheckArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			r.Name, r.Grants = args[0], args[1:]
			r.RateRequests = cli.Given(cmd, "rate-requests", &limits.requests)
			r.RateBytes = (*uint64)(cli.Given(cmd, "rate-bytes", &limits.bytes))
			if noPassword && cmd.Flags().Changed(newPasswordFile) {
				return cli.Usage(errors.New("--new-password-file and --no-password cannot be combined"),
					"omit one of them")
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
				return a.Changed([]*cli.Record{userRecord(now.GetUser())}, "updated user %s", args[0])
			})
		},
	}
	removeFlag(cmd, &r.RemoveGrants)
	cmd.Flags().StringSliceVar(&r.Roles, "role", nil, "role to assign to the user; may be repeated")
	cmd.Flags().StringSliceVar(&r.RemoveRoles, "remove-role", nil, "role to remove from the user; may be repeated")
	limits.flags(cmd)
	newPasswordFlag(cmd, &file)
	cmd.Flags().BoolVar(&noPassword, "no-password", false, "remove the user's password")
	cmd.Flags().BoolVar(&r.Revoke, "revoke", false, "revoke all tokens and certificates issued to the user so far")
	return cmd
}

// rates holds the flags for a user's rate limits.
type rates struct {
	requests uint64
	bytes    cli.ByteSize
}

func (r *rates) flags(cmd *cobra.Command) {
	cmd.Flags().Uint64Var(&r.requests, "rate-requests", 0,
		"maximum number of calls on keys and events per second, per node; 0 means no limit")
	cmd.Flags().Var(&r.bytes, "rate-bytes",
		"maximum size of those calls and their responses per second, per node, such as 10MiB; 0 means no limit")
}

const newPasswordFile = "new-password-file"

// readNewPassword reads the password from the file given with --new-password-file. It returns "" if
// the flag is not set. It rejects an empty password, because the API would treat that as no
// password.
func readNewPassword(a *cli.App, cmd *cobra.Command, file string) (string, error) {
	if !cmd.Flags().Changed(newPasswordFile) {
		return "", nil
	}
	if file == "" {
		return "", cli.Usage(errors.New("--new-password-file must not be empty"), "specify a file, or - for stdin")
	}
	password, err := a.ReadPassword(cmd.Context(), file, "password")
	if err == nil && password == "" {
		err = cli.Usage(errors.New("the new password is empty"),
			"supply a password; to remove the user's password instead, run `almanac user alter USER --no-password`")
	}
	return password, err
}

// newPasswordFlag adds --new-password-file, which sets the password of the user being created or
// changed. The flag differs from the global --password-file, which authenticates the caller.
func newPasswordFlag(cmd *cobra.Command, file *string) {
	cmd.Flags().StringVar(file, newPasswordFile, "",
		"file that contains the user's new password. Pass - to read the password from stdin")
}

// removeFlag adds --remove. The flag takes one grant at a time and may be repeated. A
// comma-separated list would not work, because a grant for a key span contains a comma.
func removeFlag(cmd *cobra.Command, grants *[]string) {
	cmd.Flags().StringArrayVar(grants, "remove", nil,
		"grant to remove, written exactly as \"almanac user list\" or \"almanac role list\" shows it. May be repeated")
}

// NewRoleCommand returns the `almanac role` command.
func NewRoleCommand(a *cli.App) *cobra.Command {
	role := &cobra.Command{
		Use:     "role",
		Example: "almanac role add staff read:shop/*",
		Short:   "Manage roles, which are named sets of permissions for users",
		Args:    cobra.ArbitraryArgs,
		RunE:    cli.Group,
	}
	role.AddCommand(newRoleAddCommand(a), newRoleAlterCommand(a),
		newDeleteCommand(a, "role", "Delete a role and remove it from all users",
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
		Use:   "add ROLE [GRANT...]",
		Short: "Create a role",
		Long: "Create a role, which is a named set of permissions. Each GRANT argument gives the role a\npermission. " +
			"To assign the role to a user, run \"almanac user alter USER --role ROLE\".\n" +
			grantsHelp,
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
				return a.Changed([]*cli.Record{roleRecord(r.GetRole())}, "created role %s", args[0])
			})
		},
	}
}

func newRoleAlterCommand(a *cli.App) *cobra.Command {
	r := &almanacv1.AlterRoleRequest{}
	cmd := &cobra.Command{
		Use:   "alter ROLE [GRANT...]",
		Short: "Add or remove the permissions of a role",
		Long: "Add or remove the permissions of a role. Each GRANT argument gives the role a permission. To\ntake a " +
			"permission away, use --remove.\n" +
			grantsHelp,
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
				return a.Changed([]*cli.Record{roleRecord(now.GetRole())}, "updated role %s", args[0])
			})
		},
	}
	removeFlag(cmd, &r.RemoveGrants)
	return cmd
}

// NewTokenCommand returns the `almanac token` command.
func NewTokenCommand(a *cli.App) *cobra.Command {
	token := &cobra.Command{
		Use:     "token",
		Example: "almanac token add billing ann >billing.token",
		Short:   "Create, list and revoke API tokens",
		Long: `Create, list and revoke API tokens. A token is a secret that lets a program authenticate as a
user without a password.`,
		Args: cobra.ArbitraryArgs,
		RunE: cli.Group,
	}
	token.AddCommand(newTokenAddCommand(a),
		newDeleteCommand(a, "token", "Revoke a token",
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
		Short: "Create an API token for a user and print its secret",
		Long: `Create an API token for a user and print its secret. TOKEN is a name that you choose for the
token. The secret is printed only once, so save it in a file. To authenticate, pass that file to
other commands with --token-file. Over HTTP, send the header "Authorization: Bearer SECRET".

By default, the token has all permissions of USER. To restrict the token to some of those
permissions, list them as GRANT arguments.
` + grantsHelp,
		Example: "almanac token add billing ann --ttl 90d >billing.token",
		Args:    cli.CheckArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			t := &almanacv1.Token{Name: args[0], User: args[1], Grants: args[2:]}
			if ttl < 0 {
				return cli.Usage(errors.New("--ttl must not be negative"),
					"to create a token that never expires, omit --ttl")
			}
			return a.With(cmd.Context(), func(c *client.Client) error {
				if ttl > 0 {
					now, err := a.DevNow(cmd.Context(), c)
					if err != nil { // only a development node's time differs from this machine's
						now = time.Now()
					}
					t.EndMs = now.Add(ttl).UnixMilli()
				}
				r, err := c.Access.CreateToken(cmd.Context(), &almanacv1.CreateTokenRequest{Token: t})
				if err != nil {
					return err
				}
				warnPending(a, r.GetPending())
				return a.Emit(a.Out, tokenRecord(r.GetToken()).Str("secret", r.GetSecret()), r.GetSecret())
			})
		},
	}
	cli.SpanVar(cmd.Flags(), &ttl, "ttl", 0,
		"how long the token is valid. With 0, the token never expires")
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
		Short:   "List all " + what + "s",
		Example: "almanac " + what + " list",
		Args:    cli.CheckArgs,
		RunE: func(cmd *cobra.Command, _ []string) error {
			return a.With(cmd.Context(), func(c *client.Client) error { return show(cmd.Context(), c) })
		},
	}
}
