package subscription

import (
	"context"
	"sync"
)

// background runs the work that outlives a request, but must not outlive the node's store.
type background struct {
	mu      sync.Mutex // orders each start before or after the cancel
	ctx     context.Context
	cancel  context.CancelFunc
	running sync.WaitGroup
}

func (b *background) start(work func(context.Context)) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.ctx.Err() == nil {
		b.running.Go(func() { work(b.ctx) })
	}
}

// Close stops the manager's background work, and waits for it.
func (m *Manager) Close() {
	b := &m.background
	b.mu.Lock()
	b.cancel()
	b.mu.Unlock()
	b.running.Wait()
}
