package cli

import (
	"errors"
	"fmt"
	"slices"
	"strings"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/almanacdb/almanac/internal/core/fault"
)

// usageError is an error in the command line.
type usageError struct {
	error
	hint string
}

func (e usageError) Unwrap() error { return e.error }

// Usage marks err as a usage error, which has exit code 2. The optional `hint` tells the user how
// to fix the error.
func Usage(err error, hint string) error { return usageError{err, hint} }

// Usagef formats a usage error that needs no separate remedy.
func Usagef(format string, args ...any) error { return Usage(fmt.Errorf(format, args...), "") }

// Positional returns the names of a command's positional arguments, taken from its usage line. The
// required arguments come first, and the second result is their number.
func Positional(cmd *cobra.Command) (names []string, required int) {
	for _, word := range strings.Fields(cmd.Use)[1:] {
		name, optional := strings.CutPrefix(word, "[")
		if strings.HasPrefix(name, "--") {
			break
		}
		if !optional {
			required++
		}
		names = append(names, strings.TrimSuffix(name, "]"))
	}
	return names, required
}

// CheckArgs validates the positional arguments against the command's usage line.
func CheckArgs(cmd *cobra.Command, args []string) error {
	names, required := Positional(cmd)
	// If the last parameter is variadic, validate its extra arguments separately.
	if n := len(names); n > 0 && strings.HasSuffix(names[n-1], "...") && len(args) > n {
		if slices.Contains(args[n:], "") {
			return Usagef("argument %s must not be empty", strings.TrimSuffix(names[n-1], "..."))
		}
		args = args[:n]
	}
	switch {
	case len(args) < required && required-len(args) == 1:
		return Usagef("argument %s is missing", names[len(args)])
	case len(args) < required:
		return Usagef("arguments %s are missing", strings.Join(names[len(args):required], " and "))
	case len(args) > len(names) && len(names) == 0:
		return Usagef("%s takes no arguments, but got %q", cmd.CommandPath(), args[0])
	case len(args) > len(names) && missingFlag(cmd) != "":
		flag := missingFlag(cmd)
		return usageError{fmt.Errorf("%s is missing", flag), fmt.Sprintf("write %s %s", flag, args[len(names)])}
	case len(args) > len(names):
		return Usage(
			fmt.Errorf("unexpected argument %q after %s", args[len(names)], strings.Join(names, " ")),
			"put quotes around an argument that contains spaces",
		)
	}
	return nil
}

// missingFlag returns the first required flag that the user did not pass, or "". The command's
// usage line determines which flags are required.
func missingFlag(cmd *cobra.Command) string {
	for word := range strings.FieldsSeq(cmd.Use) {
		if name, ok := strings.CutPrefix(word, "--"); ok && !cmd.Flags().Changed(name) {
			return word
		}
	}
	return ""
}

// Group is the RunE function of a command that only groups subcommands. It reports an unknown or
// missing subcommand. For the root command without arguments, it prints the help.
func Group(cmd *cobra.Command, args []string) error {
	switch {
	case len(args) > 0:
		return Usage(
			fmt.Errorf("unknown command %q", cmd.CommandPath()+" "+args[0]), didYouMean(commandsLike(cmd, args[0])),
		)
	case cmd.HasParent():
		return Usagef("%q requires a subcommand", cmd.CommandPath())
	}
	return cmd.Help()
}

// commandsLike returns the commands whose names resemble the given word. It searches the
// subcommands of cmd first, and then the subcommands of all command groups. Users of other tools
// often omit the group, and type "put" for "kv put".
func commandsLike(cmd *cobra.Command, word string) []string {
	var near []string
	for _, c := range cmd.Commands() {
		if c.IsAvailableCommand() && similar(word, c.Name()) {
			near = append(near, c.CommandPath())
		}
	}
	if len(near) > 0 {
		return near
	}
	for _, g := range cmd.Root().Commands() {
		for _, c := range g.Commands() {
			if c.IsAvailableCommand() && g.Name() != "completion" && similar(word, c.Name()) {
				near = append(near, c.CommandPath())
			}
		}
	}
	return near
}

// flagError explains a flag that could not be parsed.
func flagError(cmd *cobra.Command, err error) error {
	var unknown *pflag.NotExistError
	var invalid *pflag.InvalidValueError
	switch {
	case errors.As(err, &unknown) && unknown.GetSpecifiedShortnames() != "":
		word := "-" + unknown.GetSpecifiedShortnames()
		names, _ := Positional(cmd)
		hint := ""
		if len(names) > 0 {
			hint = fmt.Sprintf("put -- before arguments that begin with a dash: %s -- %s",
				cmd.CommandPath(), strings.Join(names, " "))
		}
		return Usage(fmt.Errorf("unknown flag %s", word), hint)
	case errors.As(err, &unknown):
		var near []string
		cmd.Flags().VisitAll(func(f *pflag.Flag) {
			if !f.Hidden && similar(unknown.GetSpecifiedName(), f.Name) {
				near = append(near, "--"+f.Name)
			}
		})
		return Usage(fmt.Errorf("unknown flag --%s", unknown.GetSpecifiedName()), didYouMean(near))
	case errors.As(err, &invalid):
		return Usagef("invalid value for --%s: %q: %w",
			invalid.GetFlag().Name, invalid.GetValue(), trimParserPrefix(invalid.Unwrap()))
	}
	return Usage(err, "")
}

// trimParserPrefix removes a prefix such as `strconv.ParseUint: parsing "x": ` from an error.
func trimParserPrefix(err error) error {
	text := err.Error()
	if strings.HasPrefix(text, "strconv.") {
		return errors.New(text[strings.LastIndex(text, ": ")+2:])
	}
	return err
}

func didYouMean(near []string) string {
	if len(near) == 0 {
		return ""
	}
	return "did you mean " + strings.Join(near, " or ") + "?"
}

// similar reports whether word is probably a misspelling of name. That is the case if word is a
// prefix of name, or if their edit distance is at most two. For short names, the distance must be
// at most one.
func similar(word, name string) bool {
	if len(word) > 1 && strings.HasPrefix(name, word) {
		return true
	}
	wrong := 2
	if len(name) <= 3 {
		wrong = 1
	}
	return editDistance([]rune(strings.ToLower(word)), []rune(name)) <= wrong
}

// editDistance returns the number of insertions, deletions, substitutions and transpositions of
// adjacent letters that turn a into b (the optimal string alignment distance).
func editDistance(a, b []rune) int {
	var before, last []int
	row := make([]int, len(b)+1)
	for j := range row {
		row[j] = j
	}
	for i := 1; i <= len(a); i++ {
		before, last, row = last, row, make([]int, len(b)+1)
		row[0] = i
		for j := 1; j <= len(b); j++ {
			same := 1
			if a[i-1] == b[j-1] {
				same = 0
			}
			row[j] = min(last[j]+1, row[j-1]+1, last[j-1]+same)
			if i > 1 && j > 1 && a[i-1] == b[j-2] && a[i-2] == b[j-1] {
				row[j] = min(row[j], before[j-2]+1)
			}
		}
	}
	return row[len(b)]
}

// usageLines returns the lines that follow a usage error: the command's usage, its subcommands, an
// example, and a pointer to --help.
func usageLines(cmd *cobra.Command) []string {
	var lines []string
	if cmd.HasAvailableSubCommands() {
		var names []string
		for _, c := range cmd.Commands() {
			if c.IsAvailableCommand() {
				names = append(names, c.Name())
			}
		}
		slices.Sort(names)
		lines = append(lines, "usage: "+cmd.CommandPath()+" COMMAND", "commands: "+strings.Join(names, ", "))
	} else {
		lines = append(lines, "usage: "+cmd.UseLine())
	}
	if example, _, _ := strings.Cut(strings.TrimSpace(cmd.Example), "\n"); example != "" {
		lines = append(lines, "example: "+example)
	}
	return append(lines, "more: "+cmd.CommandPath()+" --help")
}

// UsageRemedy returns the remedy of a usage error, such as a suggested correction or the accepted
// values. It returns "" for other errors.
func UsageRemedy(err error) string {
	var wrong usageError
	var f *fault.Error
	if errors.As(err, &wrong); wrong.hint == "" && errors.As(wrong.error, &f) {
		return f.Remedy
	}
	return wrong.hint
}
