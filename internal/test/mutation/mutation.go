// Package mutation supports mutation testing: tests inject a bug into the product on purpose, and
// check that the test suites detect it.
//
// The product's source contains no trace of these bugs. They are stored in the mutation table,
// testdata/*.txt, whose entries replace lines of a product file with code that calls On. Overlay
// applies all entries at once for `go build -overlay`, so a single build contains every bug, and a
// test selects one at run time. The command gotest runs `go test` with that overlay:
//
//	go run ./internal/test/mutation/gotest -run Mutation ./internal/statemachine/chain
//
// An entry of the table looks like this:
//
//	== internal/statemachine/raft/machine.go
//	-- original
//		if o.Restarted {
//	-- mutated
//		if o.Restarted && !mutation.On(mutation.RestartIgnoresLease) {
//
// The original consists of whole lines, with their indentation, and must occur exactly once in the
// file. While no bug is enabled, the mutated code must behave exactly like the original. A line
// that starts with "==" names the file for all entries up to the next such line. The overlay
// imports this package into each mutated file, and a line such as "-- import math" before an entry
// adds another import. Lines that start with "#", and empty lines at the end of a text, are
// ignored.
package mutation

import (
	"os"
	"strconv"

	"github.com/almanacdb/almanac/internal/core/invariant"
)

// Env is the environment variable that enables a bug when a process starts. Its value is the
// number of the Bug. A build without the overlay ignores it, so that such a process can pass it on
// to a mutated one.
const Env = "ALMANAC_MUTATION"

// NotBuilt explains how to run a test that needs the mutations. Such a test skips itself with this
// message unless Built is true.
const NotBuilt = "this build has no mutations: replace `go test` with `go run ./internal/test/mutation/gotest`"

var enabled [bugCount]bool

func init() {
	value := os.Getenv(Env)
	if value == "" || !Built {
		return
	}
	n, err := strconv.ParseUint(value, 10, 16)
	invariant.Check(err == nil && Bug(n) < bugCount,
		"%s must be the number of a bug, from 0 to %d, but is %q", Env, bugCount-1, value)
	Set(Bug(n))
}

// On reports whether a bug is enabled.
func On(b Bug) bool { return Built && enabled[b] }

// Set enables the given bugs and disables all others. It is not synchronized with On, so it must
// not be called while product code runs. Enabling a bug panics in a build without the overlay,
// because the bug would have no effect.
func Set(bugs ...Bug) {
	if !Built {
		invariant.Check(len(bugs) == 0, NotBuilt)
		return
	}
	clear(enabled[:])
	for _, b := range bugs {
		enabled[b] = true
	}
}
