//go:build !unix

package ports

// peek is a stub that always reports that the connection has data. It is never needed, because
// nodes do not run on non-Unix platforms; see package datadir.
func peek(uintptr) (first byte, hasData, done bool) { return 0, true, true }
