package cli

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"io"
	"os"
	"strings"

	"github.com/spf13/cobra"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/server/config"
)

// YesFlag adds the flag --yes, with which a command does not ask.
func YesFlag(cmd *cobra.Command, yes *bool) {
	cmd.Flags().BoolVarP(yes, "yes", "y", false, "do not ask")
}

// Confirm asks before the command does something that cannot be undone. Without a terminal it
// cannot ask: then the command goes on, unless it would delete everything, which needs --yes.
func (a *App) Confirm(yes, all bool, doing string) error {
	switch {
	case yes:
		return nil
	case !a.interactive():
		if all {
			return Usage(fmt.Errorf("%s needs --yes where there is no terminal to ask in", doing), "add --yes")
		}
		return nil
	}
	fmt.Fprintf(a.Err, "%s can't be undone. Go on? [y/N] ", doing)
	answer, err := bufio.NewReader(a.In).ReadString('\n')
	if err != nil {
		fmt.Fprintln(a.Err)
	}
	if errors.Is(err, context.Canceled) {
		return err
	}
	if answer = strings.ToLower(strings.TrimSpace(answer)); answer != "y" && answer != "yes" {
		return &client.Error{
			Reason:  client.ReasonCancelled,
			Message: doing + " was not confirmed, and nothing was done",
			Remedy:  "answer y, or add --yes",
		}
	}
	return nil
}

// StderrIsTerminal says whether a person sees messages at once.
func (a *App) StderrIsTerminal() bool { return a.Terminal || IsTerminal(a.Err) }

// interactive says whether a person can see a question and answer it.
func (a *App) interactive() bool {
	return a.Terminal || IsTerminal(a.In) && IsTerminal(a.Err)
}

// Content returns the value of an argument or of --file. For both, - means stdin.
func (a *App) Content(arg, file, what string) (b []byte, err error) {
	switch {
	case file == "-", file == "" && arg == "-":
		b, err = io.ReadAll(a.In)
	case file != "":
		if file, err = config.InputPath(file); err != nil {
			return nil, Usage(fmt.Errorf("reading the %s: %w", what, err), "")
		}
		b, err = os.ReadFile(file)
	default:
		return []byte(arg), nil
	}
	if errors.Is(err, context.Canceled) {
		return nil, err
	}
	if err != nil {
		return nil, Usage(fmt.Errorf("reading the %s: %w", what, err),
			"name a file that this user may read, or - for stdin")
	}
	return b, nil
}
