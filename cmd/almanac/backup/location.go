package backup

import (
	"errors"
	"fmt"
	"io"
	"os"
	"strings"

	"github.com/spf13/cobra"

	"github.com/almanacdb/almanac/cmd/almanac/cli"
	"github.com/almanacdb/almanac/internal/disk/archive"
	"github.com/almanacdb/almanac/internal/disk/textfile"
	"github.com/almanacdb/almanac/internal/server/userinput"
)

const (
	keyFileFlag   = "key-file"
	keyFileRemedy = "specify a file that contains the key printed by `almanac backup key`"
	maxKeyFile    = 64 << 10
)

func newKeyCommand(a *cli.App) *cobra.Command {
	return &cobra.Command{
		Use:   "key",
		Short: "Print a new key for encrypted backups",
		Long: `Print a new key for encrypted backups. Redirect it to a file, and pass that file with --key-file
to the backup commands and to "almanac restore".

Keep a copy of the key apart from the backups and from the cluster. An encrypted backup
cannot be restored without its key.`,
		Example: "almanac backup key",
		Args:    cli.CheckArgs,
		RunE: func(*cobra.Command, []string) error {
			key, err := archive.GenerateKey()
			if err != nil {
				return err
			}
			return a.Emit(a.Out, (&cli.Record{}).Str("key", key), key)
		},
	}
}

// withKeyFlag adds the flag that openLocation reads to a command.
func withKeyFlag(cmd *cobra.Command) *cobra.Command {
	cmd.Flags().String(keyFileFlag, "", "file with the key that encrypts the location, from \"almanac backup key\"")
	return cmd
}

// openLocation opens a backup location with the key that the command's flags specify, if any.
func openLocation(cmd *cobra.Command, a *cli.App, location string) (*archive.Archive, error) {
	var key *archive.Key
	if flag := cmd.Flag(keyFileFlag); flag.Changed {
		var err error
		if key, err = readKey(flag.Value.String()); err != nil {
			return nil, cli.Usage(fmt.Errorf("--%s: %w", keyFileFlag, err), keyFileRemedy)
		}
	}
	opened, err := archive.Open(location)
	if err != nil {
		return nil, err
	}
	unencrypted, err := opened.UseKey(cmd.Context(), key)
	if len(unencrypted) > 0 {
		fmt.Fprintf(a.Err, "warning: this encrypted location also holds backups that are not encrypted, such as %s. "+
			"This command ignores them, although they may be newer. Upgrade the program that creates them. Delete "+
			"them and the top-level folder \"chunks\" only once a newer encrypted backup exists\n",
			unencrypted[len(unencrypted)-1])
	}
	return opened, err
}

func readKey(name string) (*archive.Key, error) {
	switch {
	case strings.TrimSpace(name) == "": // An unset variable must not turn encryption off.
		return nil, errors.New("the file name is empty")
	case strings.Contains(strings.ToUpper(name), "AGE-SECRET-KEY-"): // Keep the key out of logs.
		return nil, errors.New("this flag takes the name of a file, not the key itself")
	}
	path, err := userinput.Path(name)
	if err != nil {
		return nil, err
	}
	f, err := os.Open(path)
	if err != nil {
		return nil, err
	}
	defer f.Close()
	data, err := io.ReadAll(io.LimitReader(f, maxKeyFile+1))
	if err != nil {
		return nil, err
	}
	if len(data) > maxKeyFile {
		return nil, fmt.Errorf("%s is too large to be a key file", name)
	}
	text, err := textfile.Decode(data)
	if err != nil {
		return nil, fmt.Errorf("cannot use %s: %w", name, err)
	}
	key, err := archive.ParseKey(string(text))
	if err != nil {
		return nil, fmt.Errorf("cannot use %s: %w", name, err)
	}
	return key, nil
}
