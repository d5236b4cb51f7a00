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
	"github.com/almanacdb/almanac/internal/server/userinput"
)

// YesFlag adds the flag --yes, which skips the confirmation prompt.
func YesFlag(cmd *cobra.Command, yes *bool) {
	cmd.Flags().BoolVarP(yes, "yes", "y", false, "do not ask for confirmation")
}

// Confirm asks the user to confirm an irreversible action, and returns an error if the user
// declines. `doing` describes the action, and `yes` is the value of --yes.
//
// Without a terminal, Confirm cannot ask, and normally allows the action. If `all` is true, it
// requires --yes instead. Set `all` for an action that deletes everything.
func (a *App) Confirm(yes, all bool, doing string) error {
	switch {
	case yes:
		return nil
	case !a.Interactive():
		if all {
			return Usage(fmt.Errorf("%s requires --yes when there is no terminal for a confirmation prompt", doing),
				"add --yes")
		}
		return nil
	}
	fmt.Fprintf(a.Err, "%s cannot be undone. Continue? [y/N] ", doing)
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
			Remedy:  "type y at the prompt, or add --yes",
		}
	}
	return nil
}

// StderrIsTerminal reports whether stderr is a terminal, so that a user sees messages immediately.
func (a *App) StderrIsTerminal() bool { return a.Terminal || IsTerminal(a.Err) }

// Interactive reports whether a user can see a prompt and reply to it.
func (a *App) Interactive() bool {
	return a.Terminal || IsTerminal(a.In) && IsTerminal(a.Err)
}

// Content returns the contents of `file`, or the text `arg` if no file is given. If the one that it
// uses is "-", Content reads stdin. Error messages refer to the value by the name `what`.
func (a *App) Content(arg, file, what string) (b []byte, err error) {
	switch {
	case file == "-", file == "" && arg == "-":
		b, err = io.ReadAll(a.In)
	case file != "":
		if file, err = userinput.Path(file); err != nil {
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
			"specify a readable file, or - for stdin")
	}
	return b, nil
}
