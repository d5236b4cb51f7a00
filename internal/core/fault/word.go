package fault

import (
	"strings"
	"unicode"
)

// Word returns a name or a path as one word of a shell, for the commands in remedies: users paste
// them.
func Word(text string) string {
	special := func(r rune) bool {
		return !unicode.IsLetter(r) && !unicode.IsDigit(r) && !strings.ContainsRune("-_./:", r)
	}
	if text == "" || strings.ContainsFunc(text, special) {
		return "'" + strings.ReplaceAll(text, "'", `'\''`) + "'"
	}
	return text
}
