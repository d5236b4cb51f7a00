//go:build invariants

package invariant

// Expensive reports whether checks that cost more than a comparison are enabled.
const Expensive = true
