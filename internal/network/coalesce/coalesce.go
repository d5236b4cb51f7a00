// Package coalesce lets requests share messages: while one message is under way, the
// requests that arrive wait, and the next message serves all of them. It owns the queues
// and chooses the senders; it knows neither the messages nor the goroutines that send them.
package coalesce

import (
	"slices"
	"sync"
)

// Queue keeps items by key until a sender takes them. Set the exported fields before use.
// Safe for concurrent use.
//
//	if q.Add(key, item) {
//		for batch := q.Take(key); batch != nil; batch = q.Take(key) {
//			send(batch) // and wait for the answer
//		}
//	}
//
// A sender may hand its role to another goroutine, or to the function that gets the answer;
// from then on that one calls Take. So a slow message does not hold up the others.
type Queue[K comparable, T any] struct {
	// Senders is how many senders a key has at most; 0: one.
	Senders int
	// Weigh returns the weight of an item, and a batch weighs at most Limit unless it is one
	// item alone; nil: a batch is all that waits.
	Weigh func(T) int
	Limit int

	mu   sync.Mutex
	keys map[K]keyQueue[T] // those with a sender
}

type keyQueue[T any] struct {
	senders int
	waiting []T
}

// Add puts an item behind those that wait. True makes the caller a sender: it must call Take
// until that returns nil.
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

// Take returns the items of a sender's next message, in the order in which they came. They
// belong to the caller. Nil means that none wait, and that the caller is no sender any more.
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

// next returns how many of the items that wait make up the next batch.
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
