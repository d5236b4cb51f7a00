package cli

import (
	"errors"
	"io"
	"strings"
	"testing"

	"github.com/spf13/cobra"
	"golang.org/x/sys/unix"
)

func TestRunEscapesControlCharactersOnlyOnTerminal(t *testing.T) {
	const stored, shown = "é\x1b[2J\r\u009b\x9b\u202e日本", `é\x1b[2J\r\u009b\x9b\u202e日本`
	run := func(to io.Writer) {
		a := &App{Out: to, Err: to}
		command := func(*cobra.Command, []string) error {
			for _, b := range []byte(stored) { // A buffered writer can split a character.
				_, _ = a.Out.Write([]byte{b})
			}
			_ = a.List([]*Record{new(Record).Texts("list", []string{stored}, " ")})
			_ = a.Frame([]string{stored})
			NewMeter(a).Clear()
			return errors.New(stored)
		}
		a.Run(t.Context(), &cobra.Command{RunE: command, SilenceErrors: true, SilenceUsage: true}, nil)
	}

	person, program := openTerminal(t)
	if err := unix.IoctlSetWinsize(int(program.Fd()), unix.TIOCSWINSZ, &unix.Winsize{Row: 24, Col: 80}); err != nil {
		t.Fatal(err)
	}
	run(program)
	_ = program.Close()
	screen, _ := io.ReadAll(person) // A closed terminal returns an error instead of EOF.
	if got := string(screen); strings.Count(got, shown) != 4 || strings.Count(got, `\x1b`) != 4 {
		t.Errorf("want the stored text escaped four times, and nothing else, in %q", got)
	}

	var pipe strings.Builder
	run(&pipe)
	if want := stored + "LIST\n" + stored; !strings.HasPrefix(pipe.String(), want) {
		t.Errorf("a pipe got %q, want %q first", pipe.String(), want)
	}
}
