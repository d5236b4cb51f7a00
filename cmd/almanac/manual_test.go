package main

import (
	"fmt"
	"io/fs"
	"os"
	"path"
	"regexp"
	"slices"
	"strings"
	"testing"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/almanacdb/almanac/cmd/almanac/cli"
)

// foreignFlags are the flags of other programs that the manual mentions without their program.
var foreignFlags = []string{"--cacert", "--cert", "--queues", "--stop-timeout", "--url-query"}

var (
	codeFence = regexp.MustCompile("(?m)^ *```.*$")
	codeSpan  = regexp.MustCompile("`([^`]+)`")
	// shellNoise matches the parts of a shell line that hold no commands: strings and a comment.
	shellNoise = regexp.MustCompile(`'[^']*'|"[^"]*"|(^|\s)#.*`)
	// binaryCall matches the binary at the start of a command in a shell, a systemd unit or a pod.
	binaryCall  = regexp.MustCompile(`^(?:\$ |sudo |exec |go run |Exec\w+=|\w+=\S* |command: )*((?:\S*/)?almanac)(?: |$)`)
	commandWord = regexp.MustCompile(`^[a-z][a-z-]*$`)
	flagWord    = regexp.MustCompile(`^(--[a-z][a-z0-9-]*|-[a-zA-Z]$)`)
)

// manualChecker compares the commands in a text with the command tree.
type manualChecker struct {
	root      *cobra.Command
	names     []string // the names of all commands, and of all flags with their dashes
	installed string   // the path of the binary in the Debian package
	checked   int      // the number of commands that it has seen
}

func newManualChecker(t *testing.T) *manualChecker {
	unit, err := os.ReadFile("../../ops/package/almanac.service")
	if err != nil {
		t.Fatal(err)
	}
	c := &manualChecker{root: newRootCommand(&cli.App{}), names: slices.Clone(foreignFlags)}
	c.installed = string(regexp.MustCompile(`ExecStart=(\S+)`).FindSubmatch(unit)[1])
	c.root.InitDefaultHelpCmd()
	c.root.InitDefaultCompletionCmd()
	c.root.InitDefaultVersionFlag()
	add := func(cmd *cobra.Command) {
		cmd.InitDefaultHelpFlag() // this also adds the inherited flags to cmd.Flags
		c.names = append(c.names, cmd.Name())
		cmd.Flags().VisitAll(func(f *pflag.Flag) { c.names = append(c.names, "--"+f.Name) })
	}
	add(c.root)
	walk(c.root, add)
	return c
}

// page returns the problems in the code blocks and code spans of a Markdown page.
func (c *manualChecker) page(text string) (problems []string) {
	for i, part := range codeFence.Split(text, -1) {
		if i%2 == 1 {
			for line := range strings.Lines(strings.ReplaceAll(part, "\\\n", " ")) {
				problems = append(problems, c.line(line, false)...)
			}
			continue
		}
		for _, span := range codeSpan.FindAllStringSubmatch(part, -1) {
			problems = append(problems, c.line(span[1], true)...)
		}
	}
	return problems
}

// line returns the problems in a line of code. In prose, a command may omit its leading words.
func (c *manualChecker) line(line string, inProse bool) (problems []string) {
	code := strings.NewReplacer("[", " ", "]", " ", ", ", " ").Replace(shellNoise.ReplaceAllString(line, " _ "))
	for i, command := range strings.FieldsFunc(code, func(r rune) bool { return strings.ContainsRune("|;&()", r) }) {
		args := strings.Fields(command)
		command = strings.Join(args, " ")
		var found []string
		if m := binaryCall.FindStringSubmatch(command); m != nil {
			args = strings.Fields(command[len(m[0]):])
			// A path without arguments may be a directory, such as /var/lib/almanac.
			if found = c.command(args); len(args) > 0 && path.IsAbs(m[1]) && m[1] != c.installed {
				found = append(found, "the package installs the binary as "+c.installed)
			}
		} else if inProse && i == 0 && len(args) > 0 {
			found = c.fragment(args)
		}
		for _, problem := range found {
			problems = append(problems, fmt.Sprintf("%s: %s", strings.TrimSpace(line), problem))
		}
	}
	return problems
}

// command returns the problems in the arguments of the binary.
func (c *manualChecker) command(args []string) (problems []string) {
	c.checked++
	cmd, rest, err := c.root.Find(args)
	if err != nil {
		return []string{err.Error()}
	}
	if cmd.HasSubCommands() && len(rest) > 0 && commandWord.MatchString(rest[0]) {
		return []string{cmd.CommandPath() + " has no command " + rest[0]}
	}
	if cmd.Name() == "help" {
		return c.command(rest) // The arguments name a command or a help topic.
	}
	for _, arg := range rest {
		if arg == "--" {
			break
		}
		flag := flagWord.FindString(arg)
		if len(flag) == 2 && cmd.Flags().ShorthandLookup(flag[1:]) == nil || len(flag) > 2 && cmd.Flag(flag[2:]) == nil {
			problems = append(problems, cmd.CommandPath()+" has no flag "+flag)
		}
	}
	return problems
}

// fragment returns the problems in a code span such as "group reset --to", "put --every" or "--tz".
func (c *manualChecker) fragment(args []string) (problems []string) {
	if cmd, _, _ := c.root.Find(args[:1]); cmd != c.root {
		return c.command(args)
	}
	if !strings.HasPrefix(args[0], "--") && !slices.Contains(c.names, args[0]) {
		return nil
	}
	for _, arg := range args {
		flag := flagWord.FindString(arg)
		if len(flag) > 2 && !slices.ContainsFunc(c.names, func(name string) bool {
			return name == flag || strings.HasSuffix(flag, "-") && strings.HasPrefix(name, flag) // as in --max-
		}) {
			problems = append(problems, "no command has the flag "+flag)
		}
	}
	return problems
}

func TestManualCheckerFindsUnknownCommandsAndFlags(t *testing.T) {
	c := newManualChecker(t)
	for text, want := range map[string]string{
		"Run `almanac token\ncreate`.":                              "almanac token has no command create",
		"Run `almanac tokens`.":                                     "almanac has no command tokens",
		"Run `almanac help clocks`.":                                "almanac has no command clocks",
		"Run `group reset --cron X`.":                               "almanac group reset has no flag --cron",
		"Run `put --never`.":                                        "no command has the flag --never",
		"Pass `--never=1`.":                                         "no command has the flag --never",
		"```sh\necho | A=b almanac kv get k \\\n  -x\n```":          "almanac kv get has no flag -x",
		"```console\n$ x=$(./almanac kv fetch)\n```":                "has no command fetch",
		"```yaml\n  command: [almanac, backup, prune, --kept]\n```": "has no flag --kept",
		"```ini\nExecStart=/opt/almanac start\n```":                 "installs the binary as /usr/bin/almanac",
	} {
		if got := c.page(text); len(got) != 1 || !strings.HasSuffix(got[0], want) {
			t.Errorf("%q has the problems %q, want %q", text, got, want)
		}
	}
	const valid = "`curl --never`\n```sh\nalmanac kv put k '--a; almanac b' -o json | jq --c # almanac d\n```"
	if got := c.page(valid); got != nil {
		t.Errorf("a valid page has the problems %q", got)
	}
}

// The commands that the manual, the help texts, the remedies and the alerts recommend must exist.
func TestManualNamesOnlyExistingCommandsAndFlags(t *testing.T) {
	c, repository := newManualChecker(t), os.DirFS("../..")
	report := func(where string, problems []string) {
		for _, problem := range problems {
			t.Errorf("%s: %s", where, problem)
		}
	}
	quoted := func(where, text string, quotation *regexp.Regexp) {
		for _, m := range quotation.FindAllStringSubmatch(text, -1) {
			report(where, c.line(m[1], false))
		}
	}
	inSource, inHelp := regexp.MustCompile("`(almanac [^`\"\n]+)`"), regexp.MustCompile(`"(almanac\s[^"]+)"`)
	for _, top := range []string{"README.md", "docs", "examples", "ops", "api", "client", "cmd", "internal"} {
		err := fs.WalkDir(repository, top, func(name string, d fs.DirEntry, err error) error {
			if err != nil || d.IsDir() || strings.HasSuffix(name, "_test.go") || strings.Contains(name, "/testdata/") {
				return err
			}
			text, err := fs.ReadFile(repository, name)
			if path.Ext(name) == ".md" && top != "internal" {
				report(name, c.page(string(text)))
			} else {
				quoted(name, string(text), inSource)
			}
			return err
		})
		if err != nil {
			t.Fatal(err)
		}
	}
	quoted("the help of almanac", c.root.Long, inHelp)
	walk(c.root, func(cmd *cobra.Command) { quoted("the help of "+cmd.CommandPath(), cmd.Long, inHelp) })
	if c.checked < 500 {
		t.Errorf("only %d commands were found", c.checked)
	}
}
