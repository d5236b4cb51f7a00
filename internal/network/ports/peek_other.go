//go:build !unix

package ports

// peek reports that every connection has data. Nodes do not run on these platforms; see package
// datadir.
func peek(uintptr) (first byte, hasData, done bool) { return 0, true, true }
