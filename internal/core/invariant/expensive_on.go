//go:build invariants

package invariant

// Expensive says whether checks are on that cost more than a comparison.
const Expensive = true
