package main

import (
	"slices"
	"strings"
	"testing"

	"github.com/almanacdb/almanac/cmd/almanac/cli"
)

// An alias sets the same value as its flag, and only the flag appears in the help.
func TestFlagAliasesWorkAndAreHidden(t *testing.T) {
	s := newShell(t)
	for _, x := range []struct{ command, name, alias, value, want string }{
		{"backup create", "no-throttle", "hurry", "", "true"},
		{"restore", "no-throttle", "hurry", "", "true"},
		{"backup create", "exclude", "without", "carts", "[carts]"},
		{"login", "ttl", "for", "2h", "2h"},
		{"token add", "ttl", "for", "90d", "90d"},
	} {
		path := strings.Fields(x.command)
		help := s.ok(append(path, "--help")...)
		if !slices.Contains(ownFlagsInHelp(help), x.name) || strings.Contains(help, "--"+x.alias) {
			t.Errorf("the help of %s must show --%s and not --%s:\n%s", x.command, x.name, x.alias, help)
		}
		for _, flag := range []string{x.name, x.alias} {
			cmd, _, err := newRootCommand(&cli.App{}).Find(path)
			if err == nil {
				err = cmd.ParseFlags(strings.Fields("--" + flag + " " + x.value))
			}
			if err != nil {
				t.Fatal(err)
			}
			if got := cmd.Flags().Lookup(x.name).Value.String(); got != x.want {
				t.Errorf("%s --%s sets --%s to %s, want %s", x.command, flag, x.name, got, x.want)
			}
		}
	}
}

func TestExcludeAndItsAliasAccumulate(t *testing.T) {
	cmd, _, err := newRootCommand(&cli.App{}).Find([]string{"backup", "create"})
	if err == nil {
		err = cmd.ParseFlags([]string{"--without", "a", "--exclude", "b", "--without", "c"})
	}
	if err != nil {
		t.Fatal(err)
	}
	if got := cmd.Flags().Lookup("exclude").Value.String(); got != "[a,b,c]" {
		t.Errorf("got %s, want [a,b,c]", got)
	}
}

func TestRestoreAbortRejectsNoThrottleAndItsAlias(t *testing.T) {
	s := newShell(t)
	for _, flag := range []string{"--no-throttle", "--hurry"} {
		if r := s.run("restore", "--abort", flag); r.code != cli.ExitUsage ||
			!strings.Contains(r.err, "--abort discards") {
			t.Errorf("%s: %+v", flag, r)
		}
	}
}
