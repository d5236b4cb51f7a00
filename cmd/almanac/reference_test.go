package main

import (
	"flag"
	"fmt"
	"os"
	"strings"
	"testing"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/almanacdb/almanac/cmd/almanac/cli"
)

var rewrite = flag.Bool("rewrite", false, "regenerate docs/reference/command-line.md instead of checking it")

const (
	referencePage    = "../../docs/reference/command-line.md"
	referenceCommand = "go test ./cmd/almanac -run TestCommandLineReference -rewrite"
)

// TestCommandLineReferenceIsCurrent checks that the reference page matches the command tree. With
// -rewrite, it regenerates the page.
func TestCommandLineReferenceIsCurrent(t *testing.T) {
	t.Setenv("ALMANAC_ENDPOINTS", "") // the default of a flag, which TestMain has changed
	want := commandLineReference(newRootCommand(&cli.App{}))
	if *rewrite {
		if err := os.WriteFile(referencePage, []byte(want), 0o644); err != nil {
			t.Fatal(err)
		}
		return
	}
	page, err := os.ReadFile(referencePage)
	if err != nil {
		t.Fatal(err)
	}
	if strings.ReplaceAll(string(page), "\r\n", "\n") != want {
		t.Errorf("docs/reference/command-line.md is out of date; run\n%s", referenceCommand)
	}
}

// commandLineReference returns the Markdown page for all visible commands below root.
func commandLineReference(root *cobra.Command) string {
	var b strings.Builder
	fmt.Fprintf(&b, "# Command line\n\n<!-- Generated. To update, run: %s -->\n\n", referenceCommand)
	b.WriteString("This page lists every command and flag of `almanac`. For details and examples, run\n" +
		"`almanac COMMAND --help`. The [help topics](#help-topics) at the end describe the formats of times and\n" +
		"sizes, the output and the exit codes.\n")
	for _, group := range root.Groups() {
		fmt.Fprintf(&b, "\n%s\n\n| command | purpose |\n|---|---|\n", group.Title)
		for _, cmd := range root.Commands() {
			if cmd.GroupID == group.ID && cmd.Name() != "help" {
				fmt.Fprintf(&b, "| [`%s`](#almanac-%[1]s) | %s |\n", cmd.Name(), cmd.Short)
			}
		}
	}
	b.WriteString("\n## Global flags\n\nAll commands accept these flags.\n")
	writeFlagTable(&b, root.PersistentFlags())
	walk(root, func(cmd *cobra.Command) {
		heading := "###"
		if cmd.Parent() == root {
			heading = "##"
		}
		fmt.Fprintf(&b, "\n%s %s\n\n", heading, cmd.CommandPath())
		if strings.Contains(cmd.Use, " ") {
			fmt.Fprintf(&b, "`%s %s`\n\n", cmd.Parent().CommandPath(), cmd.Use)
		}
		fmt.Fprintf(&b, "%s.\n", cmd.Short)
		if cmd.HasAvailablePersistentFlags() {
			b.WriteString("All of its subcommands accept these flags.\n")
		}
		writeFlagTable(&b, cmd.LocalFlags())
	})
	b.WriteString("\n## Help topics\n")
	for _, topic := range helpTopics {
		fmt.Fprintf(&b, "\n### almanac help %s\n\n```text\n%s\n```\n", topic.name, topic.text)
	}
	return b.String()
}

// writeFlagTable writes a table of the visible flags, or nothing if there are none.
func writeFlagTable(b *strings.Builder, flags *pflag.FlagSet) {
	if !flags.HasAvailableFlags() {
		return
	}
	b.WriteString("\n| flag | default | description |\n|---|---|---|\n")
	flags.VisitAll(func(f *pflag.Flag) {
		if f.Hidden {
			return
		}
		kind, usage := pflag.UnquoteUsage(f)
		name := strings.TrimSpace("--" + f.Name + " " + kind)
		if f.Shorthand != "" {
			name = "-" + f.Shorthand + ", " + name
		}
		value := strings.Trim(f.DefValue, "[]")
		switch value {
		case "", "0", "0s", "false":
			value = ""
		default:
			value = "`" + value + "`"
		}
		fmt.Fprintf(b, "| `%s` | %s | %s |\n", name, value, strings.ReplaceAll(usage, "|", `\|`))
	})
}
