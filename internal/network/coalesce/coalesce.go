// Package coalesce batches concurrent requests: while one message is in flight, new requests queue
// up, and the next message carries all of them. The package owns the queues and chooses which
// callers act as senders. The callers build and send the messages.
package coalesce

import (
	"slices"
	"sync"
)

// Queue holds items in one FIFO queue per key until a sender takes them. Set the exported fields
// before use. It is safe for concurrent use.
//
//	if q.Add(key, item) {
//		for batch := q.Take(key); batch != nil; batch = q.Take(key) {
//			send(batch) // and wait for the response
//		}
//	}
//
// A sender may pass its role to another goroutine, or to the callback that receives the response,
// which then continues to call Take. That way a slow message does not delay the others.
type Queue[K comparable, T any] struct {
	// Senders is the maximum number of concurrent senders per key. 0 means one.
	Senders int
	// Weigh returns the weight of an item. A batch of several items weighs at most Limit. If Weigh
	// is nil, a batch contains all waiting items.
	Weigh func(T) int
	Limit int

	mu   sync.Mutex
	keys map[K]keyQueue[T] // has entries only for the keys that currently have a sender
}

type keyQueue[T any] struct {
	senders int
	waiting []T
}

// Add appends an item to the queue of a key. If Add returns true, the caller has become a sender,
// and must call Take repeatedly until Take returns nil.
func (q *Queue[K, T]) Add(key K, item T) bool {
	q.mu.Lock()
	defer q.mu.Unlock()
	l := q.keys[key]
	l.waiting = append(l.waiting, item)
	send := l.senders < max(1, q.Senders)
	if send {
		l.senders++
	}
	if q.keys == nil {
		q.keys = make(map[K]keyQueue[T])
	}
	q.keys[key] = l
	return send
}

// Take removes and returns the next batch of items to send, in arrival order. The caller owns the
// slice. If no items are waiting, Take returns nil, and the caller stops being a sender.
func (q *Queue[K, T]) Take(key K) []T {
	q.mu.Lock()
	defer q.mu.Unlock()
	l := q.keys[key]
	n := q.next(l.waiting)
	batch := l.waiting[:n:n]
	if l.waiting = l.waiting[n:]; len(l.waiting) == 0 {
		l.waiting = nil
	}
	if n == 0 {
		batch = nil
		l.senders--
	}
	if l.senders == 0 {
		delete(q.keys, key)
	} else {
		q.keys[key] = l
	}
	return batch
}

// Waiting returns the items that no sender has taken yet.
func (q *Queue[K, T]) Waiting(key K) []T {
	q.mu.Lock()
	defer q.mu.Unlock()
	return slices.Clone(q.keys[key].waiting)
}

// next returns the number of waiting items that form the next batch.
func (q *Queue[K, T]) next(waiting []T) int {
	if q.Weigh == nil || len(waiting) == 0 {
		return len(waiting)
	}
	n, sum := 1, q.Weigh(waiting[0])
	for n < len(waiting) {
		if sum += q.Weigh(waiting[n]); sum > q.Limit {
			break
		}
		n++
	}
	return n
}
