package transport

import (
	"sync"
	"sync/atomic"

	"github.com/almanacdb/almanac/internal/network/wire"
)

// queue holds outgoing messages for one peer and one traffic class. It limits their number and
// their total size. A closed queue rejects all messages.
type queue struct {
	*budget
	ready chan struct{} // signals that there may be messages to take

	mu     sync.Mutex
	msgs   []wire.Message // the messages before msgs[head] have already been dequeued
	head   int
	bytes  int // total size of the waiting messages
	closed bool
}

// budget limits the queues of one traffic class. Together they may hold as much as two full queues.
// Beyond that, each may still use its equal share of one queue, so that stalled peers cannot
// cut off the others.
type budget struct {
	bounds Bounds       // of each queue
	total  atomic.Int64 // bytes in all queues
	queues atomic.Int64
}

// allows reports whether a queue that holds `own` bytes may take `size` more.
func (b *budget) allows(own, size int) bool {
	limit := int64(b.bounds.Bytes)
	if b.total.Load()+int64(size) > 2*limit {
		limit /= max(b.queues.Load(), 1)
	}
	return int64(own+size) <= limit
}

func newQueue(b *budget) *queue {
	b.queues.Add(1)
	return &queue{budget: b, ready: make(chan struct{}, 1)}
}

// add queues either all of the messages or none of them. The argument `size` is their total size.
// An empty queue accepts the messages regardless of their size.
func (q *queue) add(msgs []wire.Message, size int) bool {
	q.mu.Lock()
	waiting := len(q.msgs) - q.head
	full := waiting > 0 && (!q.allows(q.bytes, size) || waiting+len(msgs) > q.bounds.Count)
	if q.closed || full {
		q.mu.Unlock()
		return false
	}
	if q.head > len(q.msgs)/2 { // compact the slice, so that it does not grow forever
		n := copy(q.msgs, q.msgs[q.head:])
		clear(q.msgs[n:])
		q.msgs, q.head = q.msgs[:n], 0
	}
	q.msgs = append(q.msgs, msgs...)
	q.bytes += size
	q.total.Add(int64(size))
	q.mu.Unlock()
	if waiting == 0 {
		q.wake()
	}
	return true
}

func (q *queue) wake() {
	select {
	case q.ready <- struct{}{}:
	default:
	}
}

// take dequeues messages and appends them to `batch`, up to a total size of `limit` bytes. Unless
// the queue is empty, it takes at least one message, even a larger one. It returns the batch and
// the total size that it took. If messages remain, it signals q.ready again.
func (q *queue) take(batch []wire.Message, limit int) (_ []wire.Message, total int) {
	q.mu.Lock()
	defer q.mu.Unlock()
	defer func() { q.total.Add(-int64(total)) }()
	for ; q.head < len(q.msgs); q.head++ {
		size := wire.Size(&q.msgs[q.head])
		if total > 0 && total+size > limit {
			q.wake()
			return batch, total
		}
		total += size
		q.bytes -= size
		batch = append(batch, q.msgs[q.head])
		q.msgs[q.head] = wire.Message{}
	}
	q.msgs, q.head = q.msgs[:0], 0
	return batch, total
}

// close closes the queue and returns the messages in it.
func (q *queue) close() []wire.Message {
	q.mu.Lock()
	defer q.mu.Unlock()
	dropped := q.msgs[q.head:]
	q.total.Add(-int64(q.bytes))
	q.msgs, q.head, q.bytes, q.closed = nil, 0, 0, true
	return dropped
}

// open makes a closed queue accept messages again.
func (q *queue) open() {
	q.mu.Lock()
	defer q.mu.Unlock()
	q.closed = false
}
