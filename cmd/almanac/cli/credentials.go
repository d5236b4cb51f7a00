package cli

import (
	"context"
	"errors"
	"fmt"
	"os"
	"strings"

	"github.com/charmbracelet/x/term"
	"github.com/spf13/cobra"

	"github.com/almanacdb/almanac/internal/server/config"
)

// credentials is what proves who makes the calls, if not a certificate: a token, or a user's password.
type credentials struct {
	tokenFile, passwordFile string

	token, user, password string
	insecure              bool // it may travel in clear text
}

func (p *credentials) flags(root *cobra.Command) {
	flags := root.PersistentFlags()
	flags.StringVar(&p.tokenFile, "token-file", config.Getenv("ALMANAC_TOKEN_FILE"),
		"file with a token that proves who you are (env ALMANAC_TOKEN_FILE)")
	flags.StringVar(&p.user, "user", "", "who you are, if a password proves it; the command asks for it")
	flags.StringVar(&p.passwordFile, "password-file", "", "read the password from this file, or from stdin if it is -")
	flags.BoolVar(&p.insecure, "insecure", false, "send tokens and passwords to other machines too, in clear text")
}

const tokenFileRemedy = "name a file with the token that `almanac token add` or `almanac login` printed"

// loadCredentials reads the proof that the flags name.
func (a *App) loadCredentials(cmd *cobra.Command) (err error) {
	p := &a.credentials
	switch {
	case cmd.CommandPath() == "almanac login" && p.user == "":
		// It needs no token, and may be replacing the token file.
		return nil
	case p.user != "" && cmd.Flags().Changed("token-file"):
		return Usage(errors.New("--user and --token-file are both given"),
			"a token says who you are; leave out one of them")
	case p.user != "":
		p.password, err = a.ReadPassword(cmd.Context(), p.passwordFile, "password of "+p.user)
		return err
	case p.passwordFile != "":
		return Usage(errors.New("--password-file is given without --user"), "name the user: --user NAME")
	case p.tokenFile != "":
		path, err := config.InputPath(p.tokenFile)
		if err != nil {
			return Usage(fmt.Errorf("--token-file: %w", err), "")
		}
		b, err := os.ReadFile(path)
		if err != nil {
			return Usage(err, tokenFileRemedy)
		}
		text, err := DecodeText(b)
		if err != nil {
			return Usage(fmt.Errorf("%s: %w", p.tokenFile, err), tokenFileRemedy)
		}
		words := strings.Fields(text)
		if len(words) != 1 {
			return Usage(fmt.Errorf("%s has %d words, and a token is one", p.tokenFile, len(words)), tokenFileRemedy)
		}
		p.token = words[0]
	}
	return nil
}

// ReadPassword reads a password from a file, from stdin if the file is -, or asks for it if there
// is none.
func (a *App) ReadPassword(ctx context.Context, file, what string) (string, error) {
	if file == "" {
		in := terminal(a.In)
		if in == nil {
			return "", Usage(fmt.Errorf("nobody can be asked for the %s", what),
				"name a file that has it, or - for stdin")
		}
		fmt.Fprintf(a.Err, "%s: ", what)
		defer fmt.Fprintln(a.Err)
		return readHiddenLine(ctx, in)
	}
	b, err := a.Content("", file, "password")
	if err != nil {
		return "", err
	}
	text, err := DecodeText(b)
	if err != nil {
		return "", Usage(fmt.Errorf("reading the %s: %w", what, err), "save the file as UTF-8")
	}
	return strings.TrimRight(text, "\r\n"), nil // Editors end a file with a newline.
}

// readHiddenLine reads a line that the terminal does not show. If ctx ends, the terminal is again as it was.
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
