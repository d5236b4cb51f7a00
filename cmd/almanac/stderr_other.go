//go:build !linux

package main

import "os"

// nonblockingStderr returns os.Stderr unchanged. Only Linux can make a pipe non-blocking without
// affecting the other processes that share the pipe.
func nonblockingStderr() *os.File { return os.Stderr }
