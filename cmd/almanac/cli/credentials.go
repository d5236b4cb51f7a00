package cli

import (
	"context"
	"errors"
	"fmt"
	"os"
	"strings"

	"github.com/charmbracelet/x/term"
	"github.com/spf13/cobra"

	"github.com/almanacdb/almanac/internal/disk/textfile"
	"github.com/almanacdb/almanac/internal/server/userinput"
)

// credentials holds what the client authenticates with: either a token, or a user name and
// password. Client certificates are configured separately, in App.Certs.
type credentials struct {
	tokenFile, passwordFile string

	token, user, password string
	insecure              bool // allow sending the token or password to other machines without TLS
}

func (p *credentials) flags(root *cobra.Command) {
	flags := root.PersistentFlags()
	flags.StringVar(&p.tokenFile, "token-file", userinput.Getenv("ALMANAC_TOKEN_FILE"),
		"authenticate with the token in this file (env ALMANAC_TOKEN_FILE)")
	flags.StringVar(&p.user, "user", "",
		"user to authenticate as. The password is read from --password-file, or else from a prompt")
	flags.StringVar(&p.passwordFile, "password-file", "",
		"file that contains the password. Pass - to read the password from stdin")
	flags.BoolVar(&p.insecure, "insecure", false, "allow sending tokens and passwords to other machines without TLS")
}

const tokenFileRemedy = "specify a file that contains the token printed by `almanac token add` or `almanac login`"

// loadCredentials reads the token or password that the flags specify.
func (a *App) loadCredentials(cmd *cobra.Command) (err error) {
	p := &a.credentials
	switch {
	case cmd.CommandPath() == "almanac login" && p.user == "":
		// Do not read the token file, because `almanac login` needs no token. The file may even be
		// empty, if the shell is redirecting this command's output into it.
		return nil
	case p.user != "" && cmd.Flags().Changed("token-file"):
		return Usage(errors.New("--user and --token-file cannot be combined"),
			"omit one of them; a token already identifies its user")
	case p.user != "":
		p.password, err = a.ReadPassword(cmd.Context(), p.passwordFile, "password for "+p.user)
		return err
	case p.passwordFile != "":
		return Usage(errors.New("--password-file requires --user"), "add --user NAME")
	case p.tokenFile != "":
		path, err := userinput.Path(p.tokenFile)
		if err != nil {
			return Usage(fmt.Errorf("--token-file: %w", err), "")
		}
		b, err := os.ReadFile(path)
		if err != nil {
			return Usage(err, tokenFileRemedy)
		}
		text, err := textfile.Decode(b)
		if err != nil {
			return Usage(fmt.Errorf("%s: %w", p.tokenFile, err), textfile.Remedy)
		}
		words := strings.Fields(string(text))
		if len(words) != 1 {
			return Usage(fmt.Errorf("%s must contain exactly one token, but contains %d words",
				p.tokenFile, len(words)), tokenFileRemedy)
		}
		p.token = words[0]
	}
	return nil
}

// ReadPassword reads a password from the named file, or from stdin if the name is "-". If the name
// is empty, it prompts on the terminal, with the text in the argument `what`.
func (a *App) ReadPassword(ctx context.Context, file, what string) (string, error) {
	if file == "" {
		in := terminal(a.In)
		if in == nil {
			return "", Usage(fmt.Errorf("cannot prompt for the %s: stdin is not a terminal", what),
				"specify a file that contains the password, or - for stdin")
		}
		fmt.Fprintf(a.Err, "%s: ", what)
		defer fmt.Fprintln(a.Err)
		return readHiddenLine(ctx, in)
	}
	b, err := a.Content("", file, "password")
	if err != nil {
		return "", err
	}
	text, err := textfile.Decode(b)
	if err != nil {
		return "", Usage(fmt.Errorf("reading the %s: %w", what, err), textfile.Remedy)
	}
	return strings.TrimRight(string(text), "\r\n"), nil // Editors end a file with a newline.
}

// readHiddenLine reads a line from the terminal with echo turned off. If ctx is cancelled during
// the read, readHiddenLine restores the terminal's previous mode.
func readHiddenLine(ctx context.Context, in *os.File) (string, error) {
	before, err := term.GetState(in.Fd())
	if err != nil {
		return "", err
	}
	type answer struct {
		line []byte
		err  error
	}
	responses := make(chan answer, 1)
	go func() {
		line, err := term.ReadPassword(in.Fd())
		responses <- answer{line, err}
	}()
	select {
	case a := <-responses:
		return string(a.line), a.err
	case <-ctx.Done():
		return "", errors.Join(ctx.Err(), term.Restore(in.Fd(), before))
	}
}
