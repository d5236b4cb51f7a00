//go:build !unix

package ports

// peek says that every connection has spoken: nodes do not run here, see package datadir.
func peek(uintptr) (first byte, hasData, done bool) { return 0, true, true }
