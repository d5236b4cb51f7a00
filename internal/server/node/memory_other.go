//go:build !linux

package node

// rssBytes returns 0, because this platform has no cheap way to read the resident set size.
func rssBytes() uint64 { return 0 }
