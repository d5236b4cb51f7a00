//go:build !invariants

package invariant

// Expensive says whether checks are on that cost more than a comparison. That needs the build
// tag "invariants".
const Expensive = false
