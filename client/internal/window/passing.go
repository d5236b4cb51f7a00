package window

import (
	"container/list"
	"time"
)

// Slow calls can fill a window although the cluster is idle, as when they wait for a rate limit.
// One call of each kind may therefore pass the queue at a time. It takes no share of the limit, and
// the window learns from it only that it has overtaken others.

// These bound what passing calls add to an overload.
const (
	maxPassing      = 16
	maxPassingBytes = 64 << 10
)

// kindQueue exists while calls of its kind wait, or one has passed.
type kindQueue struct {
	name    string
	waiting list.List // of *waiter
	passing bool
}

func (w *Window) enqueue(n *waiter, kind string) {
	if w.kinds[kind] == nil {
		w.kinds[kind] = &kindQueue{name: kind}
	}
	n.kind = w.kinds[kind]
	n.inWindow = w.waiting.PushBack(n)
	n.inKind = n.kind.waiting.PushBack(n)
	w.advance(n.kind)
}

func (w *Window) dequeue(n *waiter) {
	w.waiting.Remove(n.inWindow)
	n.kind.waiting.Remove(n.inKind)
}

// advance lets the first call of a kind pass if it may, so those of one kind stay in order.
func (w *Window) advance(k *kindQueue) {
	if k.passing {
		return
	}
	if k.waiting.Len() == 0 {
		delete(w.kinds, k.name)
		return
	}
	next := k.waiting.Front().Value.(*waiter)
	if w.passing >= maxPassing || next.place.bytes > maxPassingBytes {
		return
	}
	w.dequeue(next)
	w.passing++
	k.passing = true
	next.place.passed, next.place.entered = k, time.Now()
	close(next.admitted)
}

func (w *Window) endPass(k *kindQueue) {
	w.passing--
	k.passing = false
	w.advance(k)
}
