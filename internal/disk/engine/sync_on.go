//go:build !nosync

package engine

// Syncs says whether synced commits really sync. A build with the tag nosync turns that off, so
// that the tests of power cuts can show that they would notice.
const Syncs = true
