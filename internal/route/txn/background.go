package txn

import (
	"context"
	"sync"
)

// background tracks the goroutines that evaluate guards and release the keys of leases.
type background struct {
	ctx    context.Context // ends when close is called
	cancel context.CancelFunc

	mu      sync.Mutex // keeps start from racing with the wait in close
	running sync.WaitGroup
}

func newBackground() *background {
	b := &background{}
	b.ctx, b.cancel = context.WithCancel(context.Background())
	return b
}

// start runs work on a new goroutine, unless close has been called.
func (b *background) start(work func()) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.ctx.Err() == nil {
		b.running.Go(work)
	}
}

func (b *background) close() {
	b.mu.Lock()
	b.cancel()
	b.mu.Unlock()
	b.running.Wait()
}

// Close cancels the background work and waits for it. That work reads the storage engine, so the
// node must call Close before it closes the engine. The range's next leader repeats unfinished
// work.
func (t *Transactions) Close() { t.background.close() }
