//go:build !linux

package main

import "os"

// nonblockingStderr returns the file for the log.
func nonblockingStderr() *os.File { return os.Stderr }
