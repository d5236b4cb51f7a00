package config

import (
	"os"
	"path/filepath"
	"testing"

	"github.com/spf13/pflag"

	"github.com/almanacdb/almanac/internal/core/fault"
)

func FuzzParseDocument(f *testing.F) {
	for _, s := range []string{"a: 1\n---\nb: 2\n", "---\n...\n---\n", "a: &x [*x]\n<<: {b: 1}\n", "? [a]\n: 1\n"} {
		f.Add([]byte(s))
	}
	f.Fuzz(func(t *testing.T, text []byte) {
		if _, err := parseDocument(text); err != nil && fault.As(err).Remedy == "" {
			t.Errorf("%q: %v has no remedy", text, err)
		}
	})
}

// Every configuration file is either loaded or rejected with a remedy.
func FuzzLoad(f *testing.F) {
	for _, s := range []string{
		"data-dir: /d\nmemory: 1GiB\njoin: [a:1, b:2]\n", "join: a:1,b:2\nmax-due-ahead: 1h\n", "log-level: loud\n",
		"a:\n  b: 1\n",
		"memory: {x: 1}\n", "- 1\n", "x: &a [*a]\n", "\x00",
	} {
		f.Add(s)
	}
	f.Fuzz(func(t *testing.T, s string) {
		path := filepath.Join(t.TempDir(), "config.yaml")
		if err := os.WriteFile(path, []byte(s), 0o600); err != nil {
			t.Fatal(err)
		}
		flags := pflag.NewFlagSet("start", pflag.ContinueOnError)
		Flags(flags)
		if err := flags.Set("config", path); err != nil {
			t.Fatal(err)
		}
		if _, err := Load(flags); err != nil && fault.As(err).Remedy == "" {
			t.Errorf("%q: %v has no remedy", s, err)
		}
	})
}
