// Package invariant checks conditions that must always hold. A failed check panics, because to
// continue would spread the damage. Use it only for mistakes of the program itself, never for
// conditions that input, other nodes or the disk can break.
package invariant

import "fmt"

// Check panics if cond is false; the message says which invariant is broken. Check is always
// on, so its arguments must be cheap. Passing them may allocate, so on the hottest paths write
// `if !cond { invariant.Violated(...) }`. Put expensive checks under `if invariant.Expensive`.
func Check(cond bool, format string, args ...any) {
	if !cond {
		Violated(format, args...)
	}
}

// Violated panics; the message says which invariant is broken.
func Violated(format string, args ...any) {
	panic("invariant violated: " + fmt.Sprintf(format, args...))
}
