package main

import (
	"encoding/json"
	"strconv"
	"strings"
	"testing"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/almanacdb/almanac/cmd/almanac/cli"
)

func TestNoCommandHasAHiddenFlag(t *testing.T) {
	var check func(*cobra.Command)
	check = func(cmd *cobra.Command) {
		cmd.LocalFlags().VisitAll(func(f *pflag.Flag) {
			if f.Hidden {
				t.Errorf("%s hides the flag --%s", cmd.CommandPath(), f.Name)
			}
		})
		for _, child := range cmd.Commands() {
			check(child)
		}
	}
	check(newRootCommand(&cli.App{}))
}

func TestCommandsRejectFlagsThatTheyDoNotUse(t *testing.T) {
	s := newFakeShell(t)
	for _, line := range []string{
		"backup create dir --hurry", "backup create dir --without", "restore dir --hurry", "login ann --for",
		"token add short ann --for", "bench kv --groups", "bench txn --over", "bench event --api",
		"bench timer --op", "bench timer --duration",
	} {
		words := strings.Fields(line)
		r := s.run(words...)
		if r.code != cli.ExitUsage || !strings.Contains(r.err, "unknown flag "+words[len(words)-1]) {
			t.Errorf("%s: %+v", line, r)
		}
	}
}

func TestRestoreAbortRejectsNoThrottle(t *testing.T) {
	r := newShell(t).run("restore", "--abort", "--no-throttle")
	if r.code != cli.ExitUsage || !strings.Contains(r.err, "--abort discards") {
		t.Errorf("%+v", r)
	}
}

func TestGroupCreateStatesTheDefaultsThatAGroupGets(t *testing.T) {
	s := newShell(t)
	s.ok("topic", "create", "t")
	var group map[string]any
	if err := json.Unmarshal([]byte(s.ok("group", "create", "t", "--group", "g", "-o", "json")), &group); err != nil {
		t.Fatal(err)
	}
	cmd, _, err := newRootCommand(&cli.App{}).Find([]string{"group", "create"})
	if err != nil {
		t.Fatal(err)
	}
	for _, name := range []string{"retry-limit", "window", "max-attempts", "max-deliveries"} {
		actual := group[strings.ReplaceAll(name, "-", "_")]
		stated, err := strconv.ParseFloat(cmd.Flags().Lookup(name).DefValue, 64)
		if err != nil || actual != stated {
			t.Errorf("the help of --%s states the default %v, but the group has %v", name, stated, actual)
		}
	}
}
