//go:build nosync

package pebbleengine

// Syncs is false in builds with the nosync tag, which skip the fsync of synced commits. Such builds
// exist only to verify that the power-loss tests detect a missing fsync.
const Syncs = false
