//go:build !unix

package node

// Nodes cannot run on this platform, because package datadir rejects it. This file exists only so
// that the command-line client builds.

func (s *stores) disk() (size, free uint64) { return 0, 0 }
