package scheduler

import (
	"cmp"
	"sync"
	"sync/atomic"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
)

// mail is an item in the mailbox, either for a replica or for the worker itself.
type mail struct {
	rng   base.RangeID
	item  Item
	run   func(*Worker) // set if the mail is a function for the worker to run
	saved *save         // set if the Committer is reporting that this log write has completed
	// isResponse is set if the item is the response to one of the replica's own requests.
	isResponse bool
}

// mailbox is the bounded inbox of a worker. Any goroutine may post, and the worker empties it.
type mailbox struct {
	mu     sync.Mutex
	items  []mail
	spare  []mail
	limit  int
	closed bool
	signal chan struct{} // wakes the worker; has a buffer of 1
	// unreadSince is when Worker.Watch first saw the current items; 0 if it has not.
	unreadSince clock.Mono
	// blocked is set if the items have waited for too long.
	blocked atomic.Bool
}

func newMailbox(limit int) *mailbox {
	return &mailbox{limit: limit, signal: make(chan struct{}, 1)}
}

// post adds an item, and returns false if the mailbox is full or closed. Three kinds of mail are
// exempt from the size limit, because their volume is low:
//   - responses to a replica's own requests;
//   - notices from the Committer about log writes;
//   - mail for the worker itself.
func (b *mailbox) post(m mail) bool {
	b.mu.Lock()
	if b.closed || (m.run == nil && m.saved == nil && !m.isResponse && len(b.items) >= b.limit) {
		b.mu.Unlock()
		return false
	}
	b.items = append(b.items, m)
	first := len(b.items) == 1
	b.mu.Unlock()
	if first {
		wake(b.signal)
	}
	return true
}

// wake sends a signal, unless one is already pending.
func wake(signal chan struct{}) {
	select {
	case signal <- struct{}{}:
	default:
	}
}

// drain returns all items. The slice is valid until the next call.
func (b *mailbox) drain() []mail {
	b.mu.Lock()
	items := b.items
	b.items = b.spare[:0]
	if b.unreadSince != 0 {
		b.unreadSince = 0
		b.blocked.Store(false)
	}
	b.mu.Unlock()
	b.spare = items
	return items
}

// watch implements Worker.Watch.
func (b *mailbox) watch(now clock.Mono, limit time.Duration) (waited time.Duration) {
	b.mu.Lock()
	defer b.mu.Unlock()
	if len(b.items) == 0 {
		return 0
	}
	b.unreadSince = cmp.Or(b.unreadSince, now)
	waited = now.Sub(b.unreadSince)
	b.blocked.Store(waited >= limit)
	return waited
}

func (b *mailbox) pending() bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	return len(b.items) > 0
}

func (b *mailbox) close() {
	b.mu.Lock()
	b.closed = true
	b.mu.Unlock()
	wake(b.signal)
}
