package replica

import "sync/atomic"

// Features holds the highest feature level that all nodes of the cluster are known to support
// (K12). The zero value is level 0. It is safe for concurrent use.
type Features struct{ level atomic.Uint32 }

// Level returns the highest feature level that all nodes are known to support.
func (f *Features) Level() uint32 { return f.level.Load() }

// Raise records that all nodes support level. It never lowers the recorded level.
func (f *Features) Raise(level uint32) {
	for now := f.level.Load(); now < level && !f.level.CompareAndSwap(now, level); {
		now = f.level.Load()
	}
}
