package pebbleengine

import "github.com/cockroachdb/pebble/v2/vfs"

// MemoryFS is a file system in memory, for Options.FS.
type MemoryFS struct{ vfs.FS }

// NewMemoryFS returns an empty file system.
func NewMemoryFS() MemoryFS { return MemoryFS{vfs.NewMem()} }

// Size returns the bytes of all files under a path. It skips files that are removed meanwhile.
func (m MemoryFS) Size(path string) (bytes int64) {
	info, err := m.Stat(path)
	if err != nil {
		return 0
	}
	if !info.IsDir() {
		return info.Size()
	}
	names, _ := m.List(path)
	for _, name := range names {
		bytes += m.Size(m.PathJoin(path, name))
	}
	return bytes
}
