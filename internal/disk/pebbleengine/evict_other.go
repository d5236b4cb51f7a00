//go:build !linux

package pebbleengine

import "github.com/cockroachdb/pebble/v2/vfs"

// Evict does nothing, because this system cannot drop one file from the page cache.
func Evict(vfs.File) {}
