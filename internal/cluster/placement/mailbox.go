package placement

import (
	"sync"
	"time"

	"github.com/almanacdb/almanac/internal/core/clock"
)

// maxRequests limits the length of the mailbox. When the mailbox holds this many items, it rejects
// new requests. It still accepts responses to calls that the placement service has made, although
// they count toward the length.
const maxRequests = 4096

// mailbox queues functions to run in the next iteration of the placement service's event loop. Any
// goroutine may post to it.
type mailbox struct {
	signal chan struct{} // wakes up the event loop; has capacity 1
	done   chan struct{} // closed when the event loop has exited

	mu     sync.Mutex
	mail   []func()
	closed bool
}

func newMailbox() mailbox {
	return mailbox{signal: make(chan struct{}, 1), done: make(chan struct{})}
}

// request queues f and returns true. If the mailbox is full, it returns false instead.
func (b *mailbox) request(f func()) bool {
	b.mu.Lock()
	full := len(b.mail) >= maxRequests
	b.mu.Unlock()
	if !full {
		b.post(f)
	}
	return !full
}

// post queues f to run in the next iteration of the placement service's event loop.
func (b *mailbox) post(f func()) {
	b.mu.Lock()
	b.mail = append(b.mail, f)
	b.mu.Unlock()
	b.wake()
}

func (b *mailbox) wake() {
	select {
	case b.signal <- struct{}{}:
	default:
	}
}

func (b *mailbox) drain() []func() {
	b.mu.Lock()
	defer b.mu.Unlock()
	mail := b.mail
	b.mail = nil
	return mail
}

func (b *mailbox) pending() bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	return len(b.mail) > 0
}

// run is the event loop. It calls the function `iterate` repeatedly until the mailbox is closed.
// Between calls, it sleeps until the time that `iterate` returned, or until a function is posted to
// the mailbox.
func (b *mailbox) run(now clock.Clock, iterate func() clock.Mono) {
	defer close(b.done)
	timer := time.NewTimer(0)
	defer timer.Stop()
	for {
		select {
		case <-b.signal:
		case <-timer.C:
		}
		b.mu.Lock()
		closed := b.closed
		b.mu.Unlock()
		if closed {
			return
		}
		next := iterate()
		timer.Reset(max(0, next.Sub(now.Mono())))
	}
}

func (b *mailbox) close() {
	b.mu.Lock()
	b.closed = true
	b.mu.Unlock()
	b.wake()
	<-b.done
}
