// Package property runs property tests with a fixed seed, so that they cannot fail by chance. The
// flag -rapid.seed, or the variable RAPID_SEED, selects another seed, and 0 selects a fresh one.
package property

import (
	"flag"
	"os"
	"testing"

	"pgregory.net/rapid"
)

// This runs before the command line is parsed, so the flag still overrides it.
func init() {
	if _, chosen := os.LookupEnv("RAPID_SEED"); !chosen {
		_ = flag.Set("rapid.seed", "1") // TestCheckRepeatsItsInputs detects a failure here
	}
}

// Check is rapid.Check. Calling it through this package guarantees that the default seed is set.
func Check(t rapid.TB, prop func(*rapid.T)) {
	t.Helper()
	// Go's test cache only records the variables that are read while a test runs.
	_ = os.Getenv("RAPID_SEED")
	rapid.Check(t, prop)
}

// MakeCheck returns a subtest that calls Check.
func MakeCheck(prop func(*rapid.T)) func(*testing.T) {
	return func(t *testing.T) {
		t.Helper()
		Check(t, prop)
	}
}
