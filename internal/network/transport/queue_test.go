package transport

import (
	"testing"

	"github.com/almanacdb/almanac/internal/network/wire"
)

func TestQueuesShareOneBudget(t *testing.T) {
	msg := []wire.Message{{Call: &wire.Call{Body: make([]byte, 100)}}}
	size := wire.Size(&msg[0])
	b := &budget{bounds: Bounds{Bytes: 1000 * size, Count: 1 << 20}}
	var queues []*queue
	for range 100 {
		queues = append(queues, newQueue(b))
	}
	fill := func(q *queue) (n int) {
		for q.add(msg, size) {
			n++
		}
		return n
	}
	total := 0
	for i, q := range queues { // no peer accepts data
		n := fill(q)
		if total += n; i < 2 && n != 1000 || n < 10 {
			t.Errorf("queue %d has accepted %d messages", i, n)
		}
	}
	if total > 3000 {
		t.Errorf("the queues hold %d messages", total)
	}
	for _, q := range queues[1:] {
		q.close()
	}
	if queues[0].take(nil, 1<<30); b.total.Load() != 0 || fill(queues[0]) != 1000 {
		t.Errorf("emptied queues have not returned their budget: %d bytes are in use", b.total.Load())
	}
}
