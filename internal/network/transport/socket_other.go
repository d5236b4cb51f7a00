//go:build !linux && !darwin

package transport

import "time"

// Nodes do not run on these systems; see package datadir. This file only lets the command-line tool
// compile.

func breakStalled(uintptr, time.Duration) {}

func busy(uintptr) bool { return false }

func refused(error) bool { return false }
