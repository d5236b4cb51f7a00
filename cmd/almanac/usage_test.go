package main

import (
	"strings"
	"testing"

	"github.com/spf13/cobra"

	"github.com/almanacdb/almanac/cmd/almanac/cli"
)

// walk visits every command that users see.
func walk(cmd *cobra.Command, visit func(*cobra.Command)) {
	for _, c := range cmd.Commands() {
		if c.IsAvailableCommand() && c.Name() != "help" && c.Name() != "completion" {
			visit(c)
			walk(c, visit)
		}
	}
}

// words splits an example into arguments. It supports single quotes only, which is enough for the
// examples.
func words(line string) []string {
	var out []string
	for i, part := range strings.Split(line, "'") {
		if i%2 == 1 {
			out = append(out, part)
		} else {
			out = append(out, strings.Fields(part)...)
		}
	}
	return out
}

// If a value is passed without its required flag, the error names that flag.
func TestMissingFlagIsNamed(t *testing.T) {
	r := newShell(t).run("event", "subscribe", "reminders", "me")
	if r.code != cli.ExitUsage || !strings.Contains(r.err, "--group is missing") ||
		!strings.Contains(r.err, "write --group me") {
		t.Error(r)
	}
}

// Every command has an example that parses. If an argument is missing, the error names it and shows
// the usage line and the example.
func TestEveryCommandHasExampleAndUsage(t *testing.T) {
	s := newShell(t)
	seen := 0
	walk(newRootCommand(&cli.App{}), func(cmd *cobra.Command) {
		seen++
		path := words(cmd.CommandPath())[1:]
		for line := range strings.Lines(cmd.Example) {
			args := words(line)
			if args[0] != "almanac" {
				t.Errorf("%s: example %q", cmd.CommandPath(), line)
			}
			c, rest, err := newRootCommand(&cli.App{}).Find(args[1:])
			if err == nil {
				err = c.ParseFlags(rest)
			}
			if err == nil {
				err = c.ValidateArgs(c.Flags().Args())
			}
			if err != nil || c.CommandPath() != cmd.CommandPath() && !cmd.HasSubCommands() {
				t.Errorf("%s: example %q: %v", cmd.CommandPath(), line, err)
			}
		}
		if cmd.Example == "" {
			t.Errorf("%s has no example", cmd.CommandPath())
		}
		names, required := cli.Positional(cmd)
		for n := range required {
			r := s.run(append(path, make([]string, n)...)...)
			for _, says := range []string{names[n], "missing", "usage: " + cmd.CommandPath(), "example: almanac"} {
				if r.code != cli.ExitUsage || !strings.Contains(r.err, says) {
					t.Errorf("%s with %d arguments: exit %d, %q does not say %q",
						cmd.CommandPath(), n, r.code, r.err, says)
				}
			}
		}
		if !cmd.HasSubCommands() {
			r := s.run(append(path, make([]string, len(names)+1)...)...)
			if r.code != cli.ExitUsage || !strings.Contains(r.err, "usage: "+cmd.CommandPath()) {
				t.Errorf("%s with too many arguments: exit %d, %q", cmd.CommandPath(), r.code, r.err)
			}
		}
	})
	if seen < 20 {
		t.Errorf("only %d commands", seen)
	}
}

func TestUsageErrorsSuggestCorrections(t *testing.T) {
	s := newShell(t)
	for line, says := range map[string]string{
		"kv put a":                        "argument VALUE is missing",
		"kv put":                          "argument KEY is missing",
		"kv put a b c":                    "quotes",
		"kv pt a":                         "did you mean almanac kv put?",
		"put a b":                         "did you mean almanac kv put or almanac schedule put?",
		"publish t":                       "did you mean almanac event publish?",
		"topcs":                           "did you mean almanac topic?",
		"status":                          "did you mean almanac cluster status or almanac outbox status?",
		"kv":                              "commands: del, get, history, put",
		"kv get a --prefx":                "did you mean --prefix?",
		"kv get a --limit x":              `invalid value for --limit: "x"`,
		"kv put t -5":                     "almanac kv put -- ",
		"event subscribe t":               "--group is missing",
		"event publish t x --in soon":     "1d12h",
		"event publish t x --tz Mars":     "Europe/Berlin",
		"event publish t x --at 12345678": "if you meant seconds",
		"kv put k --file /nowhere/at/all": "reading the value",
		"kv put k v --file x":             "cannot be combined",
	} {
		r := s.run(strings.Fields(line)...)
		if r.code != cli.ExitUsage || !strings.Contains(r.err, says) || strings.Contains(r.err, "strconv") {
			t.Errorf("%s: exit %d, %q does not say %q", line, r.code, r.err, says)
		}
		if !strings.Contains(r.err, "usage: almanac") {
			t.Errorf("%s: no usage line in %q", line, r.err)
		}
	}
}

func TestVersion(t *testing.T) {
	s := newShell(t)
	for _, args := range [][]string{{"version"}, {"--version"}} {
		if out := s.ok(args...); out != versionText()+"\n" || !strings.Contains(out, "commit") ||
			!strings.Contains(out, "go1.") {
			t.Errorf("%v: %q", args, out)
		}
	}
	if out := s.ok("version", "-o", "json"); !strings.Contains(out, `"go":"go1.`) ||
		!strings.Contains(out, `"commit":"`) {
		t.Errorf("%q", out)
	}
}
