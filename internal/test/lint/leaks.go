package lint

import "slices"

// leaksAllowed lists the packages whose tests need not look for leaked goroutines, each with
// its reason.
var leaksAllowed = map[string]string{
	"internal/disk/engine":          "tests of crashes abandon an open Pebble",
	"internal/harness/localcluster": "runs processes",
}

// Leaks checks that the tests of the floors from disk up look for leaked goroutines. Those of
// commands end with their process.
func Leaks(t *Tree) []Violation {
	checked := make(map[string]bool)
	for _, f := range t.Files {
		checked[f.Dir] = checked[f.Dir] || f.Test && slices.Contains(f.Imports(), Module+"/internal/test/leaktest")
	}
	var out []Violation
	for _, f := range t.Files {
		if layer := layerOf(f.Dir); !f.Test || checked[f.Dir] || layer < disk || layer >= cmd ||
			leaksAllowed[f.Dir] != "" {
			continue
		}
		checked[f.Dir] = true // once is enough
		out = append(out, t.at(f.AST, "the tests of %s don't look for goroutines left behind: call leaktest.Main",
			f.Dir))
	}
	return out
}
