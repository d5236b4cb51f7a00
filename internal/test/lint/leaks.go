package lint

import "slices"

// leaksAllowed lists the packages whose tests need not check for leaked goroutines, each with its
// reason.
var leaksAllowed = map[string]string{
	"internal/disk/pebbleengine":    "crash tests abandon an open Pebble store",
	"internal/route/session":        "it is pure, and so starts no goroutine",
	"internal/harness/localcluster": "runs processes",
}

// Leaks checks that the tests of every package in the layers from disk to harness check for leaked
// goroutines. Packages in cmd are exempt, because their goroutines end with the process.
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
		checked[f.Dir] = true // report each package only once
		out = append(out, t.at(f.AST, "the tests of %s do not check for leaked goroutines: call leaktest.Main",
			f.Dir))
	}
	return out
}
