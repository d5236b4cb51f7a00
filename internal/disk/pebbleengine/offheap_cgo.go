//go:build cgo

package pebbleengine

// OffHeap reports whether Pebble allocates block caches and memtables with cgo, outside the Go
// heap. If so, they do not count towards the Go runtime's memory limit.
const OffHeap = true
