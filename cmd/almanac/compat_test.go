package main

import (
	"bytes"
	"context"
	"flag"
	"fmt"
	"os"
	"path/filepath"
	"regexp"
	"runtime"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/spf13/cobra"
	"github.com/spf13/pflag"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/cmd/almanac/cli"
	"github.com/almanacdb/almanac/internal/server/config"
	"github.com/almanacdb/almanac/internal/test/compat"
	"github.com/almanacdb/almanac/internal/test/tier"
)

var store = flag.String("store", "",
	"store what this program promises, in place of checking that today's program keeps it")

const releasedInterface = "../../internal/test/compat/testdata/commands.txt"

// TestCommandLineAndHTTPStayCompatible checks that the command line and the HTTP API are backward
// compatible with the last release: commands, flags, exit codes and JSON fields. It accepts the
// breaks that the changelog names.
func TestCommandLineAndHTTPStayCompatible(t *testing.T) {
	tier.Long(t)
	if runtime.GOOS == "windows" {
		t.Skip("nodes don't run on Windows")
	}
	t.Setenv("ALMANAC_ENDPOINTS", "") // the help would show it as the default of --endpoints
	program := compat.Program(func(ctx context.Context, args ...string) (string, string, int) {
		var out, errOut bytes.Buffer
		a := &cli.App{In: strings.NewReader(""), Out: &out, Err: &errOut, Dial: client.Open}
		var exit int
		if slices.Contains(args, "--help") {
			exit = a.Run(ctx, withAllFlagsShown(newRootCommand(a)), args)
		} else {
			exit = run(ctx, a, args)
		}
		return out.String(), errOut.String(), exit
	})
	if *store != "" {
		program = compat.Binary(*store)
	}
	ctx, cancel := context.WithTimeout(t.Context(), 5*time.Minute)
	defer cancel()
	commands := compat.Commands(ctx, program)
	answers, err := compat.RunSession(ctx, program, program, t.TempDir())
	if err != nil {
		t.Fatal(err)
	}
	now := append(commands, answers...)
	if *store != "" {
		for _, line := range commands {
			name := strings.TrimPrefix(strings.Split(line, "\t")[0], "almanac")
			if !strings.Contains("\n"+strings.Join(answers, "\n"), "\n"+strings.TrimSpace(name)) {
				t.Errorf("the session lacks the command%s", name)
			}
		}
		if err := os.WriteFile(releasedInterface, []byte(strings.Join(now, "\n")+"\n"), 0o644); err != nil {
			t.Fatal(err)
		}
		return
	}
	before, err := compat.Read(releasedInterface)
	if err != nil {
		t.Fatal(err)
	}
	named, err := compat.ReadNamedBreaks("../../CHANGELOG.md")
	if err != nil {
		t.Fatal(err)
	}
	for _, missing := range now.Missing(named.Unbroken(before, now)) {
		t.Errorf("the last release had %s, and %q in the changelog does not name it", missing, compat.UpgradeSection())
	}
}

// withAllFlagsShown unhides all flags below root. Package compat learns the flags from the help,
// and a hidden flag satisfies the compatibility guarantee as long as it is accepted.
func withAllFlagsShown(root *cobra.Command) *cobra.Command {
	walk(root, func(cmd *cobra.Command) {
		cmd.Flags().VisitAll(func(f *pflag.Flag) { f.Hidden = false })
	})
	return root
}

// TestNodeSettingsStayCompatible checks that every flag of `almanac start` in the last release can
// still be set in the environment and in the configuration file.
func TestNodeSettingsStayCompatible(t *testing.T) {
	before, err := compat.Read(releasedInterface)
	if err != nil {
		t.Fatal(err)
	}
	load := func(args ...string) string {
		flags := pflag.NewFlagSet("start", pflag.ContinueOnError)
		config.Flags(flags)
		if err := flags.Parse(args); err != nil {
			t.Fatal(err)
		}
		c, err := config.Load(flags)
		return fmt.Sprintf("%+v, %v", c, err)
	}
	defaults, found := load(), 0
	for _, line := range before {
		if !strings.HasPrefix(line, "almanac start\t") {
			continue
		}
		for _, m := range regexp.MustCompile(`--([a-z-]+)=`).FindAllStringSubmatch(line, -1) {
			name := m[1]
			if name == "help" || name == "config" {
				continue
			}
			found++
			t.Run(name, func(t *testing.T) {
				file := filepath.Join(t.TempDir(), "settings.yaml")
				if err := os.WriteFile(file, []byte(name+": '?'\n"), 0o600); err != nil {
					t.Fatal(err)
				}
				if got := load("--config", file); got == defaults || strings.Contains(got, "unknown setting") {
					t.Errorf("with %s: '?' in the file: %s", name, got)
				}
				variable := "ALMANAC_" + strings.ToUpper(strings.ReplaceAll(name, "-", "_"))
				t.Setenv(variable, "?")
				if load() == defaults {
					t.Errorf("%s has no effect", variable)
				}
			})
		}
	}
	if found < 20 {
		t.Errorf("found only %d settings", found)
	}
}
