package pebbleengine

import (
	"strings"
	"sync"

	"github.com/cockroachdb/pebble/v2/vfs"
)

// Pebble deletes every SSTable that its manifest does not list. A manifest that has lost its end
// looks valid, so opening the store would destroy the newest data. The engine therefore moves such
// files to a subdirectory, until its user has checked the store against the log.
const unlistedDir = "unlisted"

// unlistedFS keeps the SSTables that Pebble removes from a store's directory.
type unlistedFS struct {
	vfs.FS
	dir string

	mu   sync.Mutex
	keep bool
}

// Unwrap implements vfs.FS.
func (f *unlistedFS) Unwrap() vfs.FS { return f.FS }

func (f *unlistedFS) Remove(path string) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	to := f.PathJoin(f.dir, unlistedDir)
	// On a full disk, the space matters more.
	if f.keep && strings.HasSuffix(path, ".sst") && f.MkdirAll(to, 0o755) == nil &&
		f.Rename(path, f.PathJoin(to, f.PathBase(path))) == nil {
		return nil
	}
	return f.FS.Remove(path)
}

// DropUnlisted deletes the files that Options.KeepUnlisted has kept, and ends that option.
func (p *Pebble) DropUnlisted() error {
	f := p.unlisted
	f.mu.Lock()
	defer f.mu.Unlock()
	f.keep = false
	return MapError(f.RemoveAll(f.PathJoin(f.dir, unlistedDir)))
}
