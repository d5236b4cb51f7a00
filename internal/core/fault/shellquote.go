package fault

import (
	"strings"
	"unicode"
)

// ShellQuote quotes a name or a path, if necessary, so that a shell reads it as a single word. Use
// it when an error message suggests a command, because users paste such commands into a shell.
func ShellQuote(text string) string {
	special := func(r rune) bool {
		return !unicode.IsLetter(r) && !unicode.IsDigit(r) && !strings.ContainsRune("-_./:", r)
	}
	if text == "" || strings.ContainsFunc(text, special) {
		return "'" + strings.ReplaceAll(text, "'", `'\''`) + "'"
	}
	return text
}
