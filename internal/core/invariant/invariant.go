// Package invariant checks conditions that must always hold. A failed check panics, because
// continuing could spread corruption. Use it only to catch programming errors, never for conditions
// that input, other nodes or the disk can violate.
package invariant

import "fmt"

// Check panics if cond is false. The message describes the violated invariant. Check is always
// enabled, so its arguments must be cheap. Passing them may allocate, so on the hottest paths write
// `if !cond { invariant.Violated(...) }`.
func Check(cond bool, format string, args ...any) {
	if !cond {
		Violated(format, args...)
	}
}

// Violated panics with a message that describes the violated invariant.
func Violated(format string, args ...any) {
	panic("invariant violated: " + fmt.Sprintf(format, args...))
}
