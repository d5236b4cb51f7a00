package replica

import "sync/atomic"

// Features is the feature level that all nodes of the cluster support, as far as this node knows.
// The zero value knows of none. Safe for concurrent use.
type Features struct{ level atomic.Uint32 }

// Level returns the level.
func (f *Features) Level() uint32 { return f.level.Load() }

// Raise says that all nodes support a level.
func (f *Features) Raise(level uint32) {
	for now := f.level.Load(); now < level && !f.level.CompareAndSwap(now, level); {
		now = f.level.Load()
	}
}
