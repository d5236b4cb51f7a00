//go:build e2e

package clients

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/almanacdb/almanac/internal/test/tier"
)

// bug is a change to a copy of a client's code.
type bug struct {
	name         string
	interpreters []string
	file         string // relative to the root of the repository
	original     string // it must occur once; in TypeScript, also in the compiled file
	mutated      string // %s stands for the original
}

// A replay without order serves the oldest open call first. Without branches, that is correct, so
// Go and blocking Python cannot have this bug.
var bugs = []bug{{
	name: "ReplayWithoutOrder", interpreters: []string{"typescript"},
	file:     "clients/typescript/src/workflows/replay.ts",
	original: "const present =",
	mutated: `
		const stored = new Map(history.flatMap((entry) => entry.outcomes ?? []).map((o) => [o.call, o]));
		const next = () => stored.get([...execution.open.keys()].find((call) => stored.has(call)));
		if (!stored.has(undefined) && !history.some((entry) => entry.published)) {
			execution.inPast = false;
			await execution.settle();
			while (!execution.end && next()) await execution.apply({ outcomes: [next()] }, signals);
			return;
		}
		%s`,
}, {
	name: "ReplayWithoutOrder", interpreters: []string{"asyncio"},
	file:     "clients/python/src/almanac/_workflows/replay.py",
	original: "while not self._ready and not self.caught_up:",
	mutated: `
        self._ready += [o for entry in self._entries[self._entered :] for o in entry.get("outcomes", ())]
        self._entered = len(self._entries)
        age = {call: i for i, call in enumerate(self.open)}
        self._ready = deque(sorted(self._ready, key=lambda o: age.get(o.get("call"), len(age))))
        %s`,
}, {
	name: "FailureNotStored", interpreters: []string{"typescript"},
	file:     "clients/typescript/src/workflows/history.ts",
	original: "for (const name of Object.keys(entry)",
	mutated:  "entry = { ...entry, outcomes: entry.outcomes?.filter(({ error }) => !error) }; %s",
}, {
	name: "FailureNotStored", interpreters: []string{"blocking", "asyncio"},
	file:     "clients/python/src/almanac/_workflows/record.py",
	original: "fitting = history.fitting(self.new_entry(), outcomes)",
	mutated: `
        if "error" in outcomes[0]:
            self._replay._ready.append(outcomes[0])
            return 1
        %s`,
}, {
	name: "FailureNotStored", interpreters: []string{"go"},
	file:     "client/internal/workflow/store.go",
	original: "data, err := history.Encode(e)",
	mutated: `
		e = new(*e)
		e.Outcomes = slices.DeleteFunc(slices.Clone(e.Outcomes), func(o history.Outcome) bool { return o.Error != nil })
		%s`,
}}

func TestInjectedBugsQuoteTheSource(t *testing.T) {
	for _, b := range bugs {
		b.apply(t, inRepository(t, b.file), filepath.Join(t.TempDir(), "mutated"))
	}
}

func TestReferenceDetectsInjectedBugs(t *testing.T) {
	const seeds = 36
	tier.NeedProcesses(t)
	c := startNode(t)
	for _, b := range bugs {
		for _, in := range interpreters() {
			if !slices.Contains(b.interpreters, in.name) {
				continue
			}
			t.Run(b.name+"-"+in.name, func(t *testing.T) {
				in.driver = b.inject(t, in)
				t.Parallel()
				// A client that stores no failure repeats a hung step forever, so its job has no result.
				features := featuresOf(in)
				features.TimeLimits = false
				jobs := generateJobs(features, seeds)
				differences := runRandomPrograms(newQueue(t, c, randomAckDeadline), []interpreter{in}, jobs)
				if len(differences) == 0 {
					t.Fatal("no job differs from its reference")
				}
				summary, _, _ := strings.Cut(differences[0], "\nprogram:")
				t.Log(summary)
			})
		}
	}
}

// inject returns a driver whose client has the bug.
func (b bug) inject(t *testing.T, in interpreter) (driver string) {
	dir := t.TempDir()
	driver = filepath.Join(dir, "driver")
	_, inPackage, _ := strings.Cut(b.file, "/src/")
	switch in.language {
	case "go":
		source, mutated, overlay := inRepository(t, b.file), filepath.Join(dir, "bug.go"), filepath.Join(dir, "overlay")
		b.apply(t, source, mutated)
		writeFile(t, overlay, fmt.Sprintf(`{"Replace": {%q: %q}}`, source, mutated))
		command(t, "go", "build", "-overlay", overlay, "-o", driver, "./driver")
	case "typescript":
		command(t, "cp", "-RL", filepath.Join(filepath.Dir(in.driver), "app"), dir)
		compiled := filepath.Join(dir, "app/node_modules/@almanacdb/client/dist", strings.TrimSuffix(inPackage, "ts")+"js")
		b.apply(t, compiled, compiled)
		writeFile(t, driver, fmt.Sprintf("#!/bin/sh\nexec node '%s/app/test/driver.mjs' \"$@\"\n", dir))
	case "python":
		command(t, "cp", "-R", inRepository(t, "clients/python/src"), dir)
		b.apply(t, inRepository(t, b.file), filepath.Join(dir, "src", inPackage))
		writeFile(t, driver, fmt.Sprintf("#!/bin/sh\nPYTHONPATH='%s/src' exec '%s' \"$@\"\n", dir, in.driver))
	}
	return driver
}

func (b bug) apply(t *testing.T, from, to string) {
	source, err := os.ReadFile(from)
	if err != nil {
		t.Fatal(err)
	}
	if n := strings.Count(string(source), b.original); n != 1 {
		t.Fatalf("%s has %q %d times; update the bug %s", from, b.original, n, b.name)
	}
	writeFile(t, to, strings.Replace(string(source), b.original, fmt.Sprintf(b.mutated, b.original), 1))
}

func inRepository(t *testing.T, path string) string {
	absolute, err := filepath.Abs(filepath.Join("../../..", path))
	if err != nil {
		t.Fatal(err)
	}
	return absolute
}

func writeFile(t *testing.T, path, content string) {
	if err := os.WriteFile(path, []byte(content), 0o700); err != nil {
		t.Fatal(err)
	}
}

func command(t *testing.T, name string, args ...string) {
	t.Helper()
	if output, err := exec.CommandContext(t.Context(), name, args...).CombinedOutput(); err != nil {
		t.Fatalf("%s %q: %v\n%s", name, args, err, output)
	}
}
