package access

import (
	"errors"
	"time"

	"github.com/spf13/cobra"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
)

// NewLoginCommand returns the `almanac login` command.
func NewLoginCommand(a *cli.App) *cobra.Command {
	var file string
	var ttl time.Duration
	cmd := &cobra.Command{
		Use:   "login USER",
		Short: "Log in with a password and print a temporary token",
		Long: `Log in with a password and print a temporary token. The password is read from --password-file,
or else from a prompt. Save the token in a file, and pass that file to other commands with
--token-file.`,
		Example: "almanac login ann\nalmanac login ann --password-file password --ttl 8h",
		Args:    cli.CheckArgs,
		RunE: func(cmd *cobra.Command, args []string) error {
			if ttl != 0 && ttl < time.Second { // a login token stores its expiry in whole seconds
				return cli.Usage(errors.New("--ttl must be at least 1s"), "use a lifetime from 1s to 8h")
			}
			password, err := a.ReadPassword(cmd.Context(), file, "password for "+args[0])
			if err != nil {
				return err
			}
			return a.With(cmd.Context(), func(c *client.Client) error {
				token, lifetime, err := c.Access.Login(cmd.Context(), args[0], password, ttl)
				if err != nil {
					return err
				}
				return a.Emit(a.Out, (&cli.Record{}).Str("token", token).Num("lasts_ms", lifetime.Milliseconds()),
					token)
			})
		},
	}
	cmd.Flags().StringVar(&file, "password-file", "",
		"file that contains the password. Pass - to read the password from stdin")
	cli.SpanVar(cmd.Flags(), &ttl, "ttl", time.Hour, "how long the token is valid, at most 8h")
	return cmd
}
