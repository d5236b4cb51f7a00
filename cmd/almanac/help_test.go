package main

import (
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/almanacdb/almanac/cmd/almanac/cli"
)

// helpSection returns the paragraph of a help page that has a row for the name.
func helpSection(help, name string) string {
	for section := range strings.SplitSeq(help, "\n\n") {
		if strings.Contains(section, "\n  "+name+" ") {
			return section
		}
	}
	return ""
}

func TestHelpReachesCommandsWithinFiveLines(t *testing.T) {
	s := newShell(t)
	for _, args := range [][]string{{"--help"}, {"help"}, nil} {
		lines := strings.Split(s.ok(args...), "\n")
		if !slices.ContainsFunc(lines[:5], regexp.MustCompile(`^  demo +\w`).MatchString) {
			t.Errorf("%q begins with %q", args, lines[:5])
		}
	}
}

func TestHelpListsEveryCommandInAGroup(t *testing.T) {
	help := newShell(t).ok("--help")
	root := newRootCommand(&cli.App{})
	root.InitDefaultHelpCmd()
	root.InitDefaultCompletionCmd()
	for _, cmd := range root.Commands() {
		want := "Commands "
		if cli.IsHelpTopic(cmd) {
			want = "Topics "
		}
		if section := helpSection(help, cmd.Name()); !strings.HasPrefix(section, want) {
			t.Errorf("%s is in the section %q, want one that begins with %q", cmd.Name(), section, want)
		}
	}
	for _, name := range []string{"event", "dlq", "group", "schedule"} {
		if section := helpSection(help, name); !strings.HasPrefix(section, "Commands for jobs, workflows") {
			t.Errorf("%s is not among the commands for jobs and workflows, but in %q", name, section)
		}
	}
}

func TestHelpTopicsDescribeFormatsAndLimits(t *testing.T) {
	s := newShell(t)
	for topic, want := range map[string]string{
		"connecting": "--request-timeout",
		"exit-codes": "invalid usage",
		"jobs":       "almanac event signal",
		"limits":     "4 KiB",
		"output":     "<field>_base64",
		"sizes":      "512MiB",
		"times":      "PT15M",
	} {
		if help := s.ok("help", topic); !strings.Contains(help, want) || strings.Contains(help, "Usage:") {
			t.Errorf("the topic %s is not a text about %q:\n%s", topic, want, help)
		}
	}
}

func TestHelpRejectsWhatItDoesNotKnow(t *testing.T) {
	s := newShell(t)
	for line, want := range map[string]string{
		"jobs cancel shop":              "did you mean almanac event cancel?",
		"jobs cancel shop --id order-1": "did you mean almanac event cancel?",
		"-o text jobs list":             "almanac event list",
		"jobs --nonsense":               "unknown flag --nonsense",
		"limits set 5":                  "almanac help limits",
		"help jobs retry":               "did you mean almanac event retry?",
		"help durations":                "did you mean almanac help times?",
		"help exitcodes":                "did you mean almanac help exit-codes?",
		"help events":                   "did you mean almanac help event or",
		"help put":                      "almanac help kv put",
		"help event rewind":             `"almanac help event" lists`,
		"help zzzzzz":                   `"almanac help" lists`,
	} {
		if r := s.run(strings.Fields(line)...); r.code != cli.ExitUsage || r.out != "" || !strings.Contains(r.err, want) {
			t.Errorf("almanac %s: got %+v, want a usage error with %q", line, r, want)
		}
	}
	for _, line := range []string{"jobs", "jobs --help", "help jobs"} {
		s.want(s.ok(strings.Fields(line)...), jobsHelp+"\n")
	}
	for _, line := range []string{"help kv get", "help kv get users/ada", "help help", "help completion bash"} {
		s.ok(strings.Fields(line)...)
	}
}
