// Package userinput interprets sizes, paths and environment variables as users type them.
// A node's configuration and the command line share it.
package userinput

import (
	"os"
	"strings"

	"github.com/almanacdb/almanac/internal/disk/datadir"
)

// Getenv returns the value of an environment variable without surrounding whitespace or quotes.
// Environment files often add these by accident: Windows line endings leave a carriage return, and
// Docker does not strip quotes.
func Getenv(name string) string { return TrimEnvValue(os.Getenv(name)) }

// TrimEnvValue removes the surrounding whitespace and quotes from the value of a variable.
func TrimEnvValue(value string) string {
	value = strings.TrimSpace(value)
	for _, quote := range []string{`"`, "'"} {
		if inner, ok := strings.CutPrefix(value, quote); ok && strings.HasSuffix(inner, quote) {
			return strings.TrimSpace(strings.TrimSuffix(inner, quote))
		}
	}
	return value
}

// Path returns the path to open for an input file that the user specified. It accepts any path
// that exists. datadir.LocalPath is stricter, because it must keep files from being created in the
// wrong place. Reading a file has no such risk.
func Path(path string) (string, error) {
	if _, err := os.Stat(path); err == nil {
		return path, nil
	}
	return datadir.LocalPath(path)
}
