//go:build !linux && !darwin

package transport

import "time"

// Nodes do not run on these systems; see package datadir. This file only lets the command-line tool
// compile.

func breakStalled(uintptr, time.Duration) {}

func sendState(uintptr) (unsent, zeroWindow bool) { return false, false }

func refused(error) bool { return false }
