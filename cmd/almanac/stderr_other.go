//go:build !linux

package main

import "os"

// nonblockingStderr returns the file to write the log to. Only on Linux can it make a pipe
// non-blocking for this process alone, so here it returns os.Stderr unchanged.
func nonblockingStderr() *os.File { return os.Stderr }
