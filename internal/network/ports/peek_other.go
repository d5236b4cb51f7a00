//go:build !unix

package ports

// peek is a stub that always reports that the connection has data. It exists only so that the
// package compiles: nodes run only on Unix (see package datadir).
func peek(uintptr) (first byte, hasData, done bool) { return 0, true, true }
