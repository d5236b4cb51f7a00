package lint

import (
	"fmt"
	"go/ast"
	"maps"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/almanacdb/almanac/internal/test/tier"
)

func TestEveryStepOfTheCheckIsDescribed(t *testing.T) {
	text := section(t, document(t, "internal/test/README.md"), "Check a change")
	var steps []string
	for _, m := range regexp.MustCompile(`steps=\(([a-z0-9 ]+)\)`).FindAllStringSubmatch(document(t, ".ci/run"), -1) {
		steps = append(steps, strings.Fields(m[1])...)
	}
	if len(steps) == 0 {
		t.Fatal(".ci/run names no steps")
	}
	for _, step := range steps {
		if !strings.Contains(text, "`"+step+"`") {
			t.Errorf("internal/test/README.md does not describe the step %s", step)
		}
	}
}

// testPackages returns the directories that define each function of the test files.
func testPackages(t *testing.T) map[string][]string {
	packages := make(map[string][]string)
	for _, f := range source(t).Files {
		for _, d := range f.AST.Decls {
			if fn, ok := d.(*ast.FuncDecl); ok && f.Test {
				packages[fn.Name.Name] = append(packages[fn.Name.Name], f.Dir)
			}
		}
	}
	return packages
}

// The step "race" skips tests by name in all packages. If two packages shared a listed name, the
// step would also skip the test that is not slow.
func TestEachSlowRaceTestExistsOnce(t *testing.T) {
	packages := testPackages(t)
	for _, name := range regexp.MustCompile(`(?m)^Test.*`).FindAllString(document(t, ".ci/race-slow"), -1) {
		if len(packages[name]) != 1 {
			t.Errorf(".ci/race-slow names %s, which exists in %v", name, packages[name])
		}
	}
}

// "go test -run" passes if its pattern matches no test, so a renamed test would silently drop out
// of its step.
func TestEachTestThatCINamesExists(t *testing.T) {
	names := slices.Collect(maps.Keys(testPackages(t)))
	for _, pattern := range regexp.MustCompile(`\bTest[A-Z]\w*\$?`).FindAllString(document(t, ".ci/run"), -1) {
		if !slices.ContainsFunc(names, regexp.MustCompile(pattern).MatchString) {
			t.Errorf(".ci/run selects %s, which matches no test", pattern)
		}
	}
}

// Outside its own packages, the step "e2e" runs only the tests that it names.
func TestCINamesEachTestThatNeedsProcesses(t *testing.T) {
	script := document(t, ".ci/run")
	for _, f := range source(t).Files {
		if !f.Test || isUnder(f.Dir, "internal/test/e2e") || f.Dir == "internal/test/badinput" {
			continue
		}
		for function := range strings.SplitSeq(document(t, f.Path), "\nfunc ") {
			if !strings.Contains(function, "\ttier.NeedProcesses(") {
				continue
			}
			name, _, _ := strings.Cut(function, "(")
			lines := regexp.MustCompile(`\./`+f.Dir+` .*-run '(.*)'`).FindAllStringSubmatch(script, -1)
			if !slices.ContainsFunc(lines, func(m []string) bool { return regexp.MustCompile(m[1]).MatchString(name) }) {
				t.Errorf("%s: no step of .ci/run selects %s", f.Path, name)
			}
		}
	}
}

// The step "slow" takes each test's name from the line before the call.
func TestCIFindsEachSlowTest(t *testing.T) {
	call := regexp.MustCompile(`\btier\.Slow\(`)
	found := regexp.MustCompile(`(?m)^func Test\w+\(t \*testing\.T\) \{\n\ttier\.Slow\(t\)$`)
	for _, f := range source(t).Files {
		text := document(t, f.Path)
		if len(call.FindAllString(text, -1)) != len(found.FindAllString(text, -1)) {
			t.Errorf("%s: the call of tier.Slow must be the first line of a test", f.Path)
		}
	}
}

// "go test" consumes its own flags, so a test would never receive a flag of the same name.
func TestTestFlagsDifferFromThoseOfGoTest(t *testing.T) {
	reserved := regexp.MustCompile(`\bflag\.\w+\("([acnopvx]|args|artifacts|bench|count|cover|cpu|exec|failfast|fuzz|` +
		`json|list|mod|overlay|parallel|race|run|short|shuffle|skip|tags|timeout|trace|vet|work)"`)
	for _, f := range source(t).Files {
		if !f.Test {
			continue
		}
		for _, m := range reserved.FindAllStringSubmatch(document(t, f.Path), -1) {
			t.Errorf("%s defines -%s, which is a flag of go test", f.Path, m[1])
		}
	}
}

// ciCommand returns a command that runs .ci/run with shell scripts in place of the named programs.
func ciCommand(t *testing.T, scripts map[string]string) *exec.Cmd {
	bin := t.TempDir()
	for name, script := range scripts {
		if err := os.WriteFile(filepath.Join(bin, name), []byte("#!/bin/sh\n"+script), 0o755); err != nil {
			t.Fatal(err)
		}
	}
	ci := exec.CommandContext(t.Context(), "../../../.ci/run")
	ci.Env = append(os.Environ(), "PATH="+bin+":"+os.Getenv("PATH"), "TMPDIR="+t.TempDir())
	ci.SysProcAttr = &syscall.SysProcAttr{Setpgid: true} // limits the reach of "kill 0"
	return ci
}

// fakeDF returns a replacement for df, so that a test does not depend on the real disk.
func fakeDF(freeGiB int) string {
	return fmt.Sprintf("echo Filesystem 1024-blocks Used Available; echo disk 0 0 %d", freeGiB<<20)
}

func TestCIScriptRefusesANearlyFullDisk(t *testing.T) {
	tier.NeedProcesses(t)
	out, err := ciCommand(t, map[string]string{"gofmt": "echo a.go", "df": fakeDF(9)}).CombinedOutput()
	if err == nil || !regexp.MustCompile(`^ci: .* has 9 GiB free, but needs 10.*\n$`).Match(out) {
		t.Errorf("got %v, want only a refusal in:\n%s", err, out)
	}
}

func TestCIScriptPassesOnlyIfEveryStepHasPassed(t *testing.T) {
	tier.NeedProcesses(t)
	const wholeRun = "a failed static step ends a whole run"
	for _, test := range []struct {
		name, gofmt, goCommand, want string
		exit                         int
	}{
		{"all pass", "", "", `format +passed .*\nvet +passed .*\nci: passed`, 0},
		{"the first step fails", "echo a.go", "", `format +FAILED .*\nvet +passed .*\nci: FAILED`, 1},
		{"a step continues", "", `echo "$@"; [ "$1" != vet ]`, `(?s)-C bench vet.*vet +FAILED .*\nci: FAILED`, 1},
		{wholeRun, "echo a.go", "", `ci: format failed.*\nci: FAILED after \d+ s\n$`, 1},
		{"Ctrl-C", `trap "exit 1" INT; kill -INT 0`, "", `^ci: format\n$`, 130},
		{"a failure is lost", "echo a.go", `rm -f "$TMPDIR"/*/results`, `format +FAILED without.*\nci: FAILED`, 1},
	} {
		t.Run(test.name, func(t *testing.T) {
			ci := ciCommand(t, map[string]string{"gofmt": test.gofmt, "go": test.goCommand, "df": fakeDF(10)})
			if test.name != wholeRun {
				ci.Args = append(ci.Args, "format", "vet")
			}
			out, err := ci.CombinedOutput()
			if ci.ProcessState.ExitCode() != test.exit || !regexp.MustCompile(test.want).Match(out) {
				t.Errorf("got %v, want exit code %d and %s in:\n%s", err, test.exit, test.want, out)
			}
		})
	}
}

func TestWorkflowsUseTheLatestPatchOfGo(t *testing.T) {
	release := regexp.MustCompile(`(?m)^go (\d+\.\d+)`).FindStringSubmatch(document(t, "go.mod"))[1]
	for _, want := range []string{"go-version: " + release + ".x\n", "check-latest: true\n"} {
		if !strings.Contains(document(t, ".github/actions/setup/action.yml"), want) {
			t.Errorf("the setup action lacks %q", want)
		}
	}
}
