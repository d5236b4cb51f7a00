//go:build !nosync

package pebbleengine

// Syncs is true if synced commits really call fsync. The build tag `nosync` makes it false, in
// order to verify that the power-loss tests detect a missing fsync.
const Syncs = true
