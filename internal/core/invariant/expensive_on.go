//go:build invariants

package invariant

// Expensive is true in builds that enable the costly invariant checks. A check is costly if it
// takes more than a comparison.
const Expensive = true
