//go:build !nosync

package engine

// Syncs reports whether synced commits really call fsync. The build tag nosync turns it off, to
// verify that the power-loss tests detect a missing fsync.
const Syncs = true
