package timeline

import (
	"math"
	"testing"

	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// backwardCounter counts point reads, and the backward steps of iterators.
type backwardCounter struct {
	storage.Reader
	reads int
}

func (r *backwardCounter) Get(key []byte) ([]byte, bool, error) {
	r.reads++
	return r.Reader.Get(key)
}

func (r *backwardCounter) NewIter(lower, upper []byte) (storage.Iterator, error) {
	it, err := r.Reader.NewIter(lower, upper)
	return backwardIterator{it, r}, err
}

type backwardIterator struct {
	storage.Iterator
	counter *backwardCounter
}

func (it backwardIterator) Prev() bool {
	it.counter.reads++
	return it.Iterator.Prev()
}

func TestReadSucceededReadsOnlyItsPage(t *testing.T) {
	w := newWaitingWorld(t, newView(t), Policy{})
	const jobs, limit = 300, 10
	for range jobs {
		w.want(Done, w.publish(NewEvent{})[0].Position, RecordWrite{Action: ActionFinish})
	}
	q := &SucceededQuery{Group: 1, Before: JobEnd{MS: math.MaxInt64}, Limit: limit}
	for n := range jobs / limit {
		r := &backwardCounter{Reader: w.v}
		page, err := ReadSucceeded(r, testPartition.Topic, testPartition.Partition, testPartition.Partition+1, q)
		if err != nil || len(page.Jobs) != limit || r.reads > 4*limit {
			t.Fatalf("page %d has %d jobs, and took %d reads: %v", n, len(page.Jobs), r.reads, err)
		}
		q.Before = page.Next
	}
}
