package node

import (
	"sync"
	"sync/atomic"
	"time"
)

// maxDiskWait is how long a heartbeat waits for a write.
const maxDiskWait = 500 * time.Millisecond

// diskWork runs the writes that heartbeat responses cause, one at a time. The heartbeats must
// continue on a stalled disk, because they report the stall and carry revocations.
type diskWork struct {
	group *sync.WaitGroup
	busy  atomic.Bool
}

// run runs an idempotent write, unless an earlier one is still running. If `finished` is false, the
// write was skipped or continues in the background, and a later heartbeat must repeat it.
func (w *diskWork) run(write func() error) (finished bool, err error) {
	if w.busy.Swap(true) {
		return false, nil
	}
	result := make(chan error, 1)
	w.group.Go(func() {
		err := write()
		w.busy.Store(false)
		result <- err
	})
	select {
	case err := <-result:
		return true, err
	case <-time.After(maxDiskWait):
		return false, nil
	}
}
