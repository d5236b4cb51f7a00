package main

import (
	"cmp"
	"flag"
	"fmt"
	"maps"
	"os"
	"slices"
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

// topicsInTheManual links the help topics that other pages cover, so that the reference need not
// repeat them.
var topicsInTheManual = map[string]string{
	"jobs":   "[Inspect, retry and cancel jobs](../operating/jobs.md)",
	"limits": "[Limits](limits.md)",
	"sizes":  "[the syntax of settings](configuration.md#syntax)",
	"times":  "[Times and durations](times.md)",
}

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
	writeFlagTable(&b, flagRows(root.PersistentFlags()))
	for _, family := range root.Commands() {
		if family.IsAvailableCommand() {
			writeFamily(&b, family)
		}
	}
	b.WriteString("\n## Help topics\n")
	for _, topic := range helpTopics {
		text := "```text\n" + topic.text + "\n```"
		if link, ok := topicsInTheManual[topic.name]; ok {
			text = "See " + link + "."
		}
		fmt.Fprintf(&b, "\n### almanac help %s\n\n%s\n", topic.name, text)
	}
	return b.String()
}

// writeFamily describes a top-level command and its subcommands. A flag that several subcommands
// share is described once, ahead of them.
func writeFamily(b *strings.Builder, family *cobra.Command) {
	writeSummary(b, "##", family)
	if family.Name() == "start" {
		b.WriteString("Its flags are the [node settings](configuration.md#node-settings).\n")
		return
	}
	if family.HasAvailablePersistentFlags() {
		b.WriteString("All of its subcommands accept these flags.\n")
	}
	writeFlagTable(b, flagRows(family.LocalFlags()))

	shared := sharedFlags(family)
	if len(shared) > 0 {
		b.WriteString("Several of its subcommands share these flags.\n")
		writeFlagTable(b, shared)
	}
	walk(family, func(cmd *cobra.Command) {
		writeSummary(b, "###", cmd)
		var own []flagRow
		var names []string
		for _, row := range flagRows(cmd.LocalFlags()) {
			if slices.Contains(shared, row) {
				names = append(names, "`--"+row.name+"`")
			} else {
				own = append(own, row)
			}
		}
		writeFlagTable(b, own)
		if len(names) > 0 {
			fmt.Fprintf(b, "\n[Shared flags](#almanac-%s): %s.\n", family.Name(), strings.Join(names, ", "))
		}
	})
}

func writeSummary(b *strings.Builder, heading string, cmd *cobra.Command) {
	fmt.Fprintf(b, "\n%s %s\n\n", heading, cmd.CommandPath())
	if strings.Contains(cmd.Use, " ") {
		fmt.Fprintf(b, "`%s %s`\n\n", cmd.Parent().CommandPath(), cmd.Use)
	}
	fmt.Fprintf(b, "%s.\n", cmd.Short)
}

// sharedFlags returns the flags that several subcommands of a family define identically. If a name
// has several meanings, only the most frequent one is shared, so that the name identifies a row.
func sharedFlags(family *cobra.Command) []flagRow {
	uses := make(map[flagRow]int)
	commonest := make(map[string]flagRow)
	walk(family, func(cmd *cobra.Command) {
		for _, row := range flagRows(cmd.LocalFlags()) {
			uses[row]++
			if uses[row] > 1 && uses[row] > uses[commonest[row.name]] {
				commonest[row.name] = row
			}
		}
	})
	return slices.SortedFunc(maps.Values(commonest), func(a, b flagRow) int { return cmp.Compare(a.name, b.name) })
}

// A flagRow is a flag's name and its line in a Markdown table.
type flagRow struct {
	name, line string
}

// flagRows returns the rows of the visible flags.
func flagRows(flags *pflag.FlagSet) []flagRow {
	var rows []flagRow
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
		line := fmt.Sprintf("| `%s` | %s | %s |\n", name, value, strings.ReplaceAll(usage, "|", `\|`))
		rows = append(rows, flagRow{name: f.Name, line: line})
	})
	return rows
}

// writeFlagTable writes a table of flags, or nothing if there are none.
func writeFlagTable(b *strings.Builder, rows []flagRow) {
	if len(rows) == 0 {
		return
	}
	b.WriteString("\n| flag | default | description |\n|---|---|---|\n")
	for _, row := range rows {
		b.WriteString(row.line)
	}
}
