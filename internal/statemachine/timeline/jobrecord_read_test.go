package timeline

import (
	"fmt"
	"testing"

	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
)

// budget is a Memory with a limit.
type budget struct{ limit, held int }

func (b *budget) Hold(bytes int) error {
	if b.held+bytes > b.limit {
		return fault.New(fault.Busy, "the budget is exhausted")
	}
	b.held += bytes
	return nil
}

func (b *budget) Release(bytes int) { b.held -= bytes }

// budgetedReader fails its test if the values that it has returned exceed the reserved memory.
type budgetedReader struct {
	storage.Reader
	t      *testing.T
	memory *budget
	read   int
}

func (r *budgetedReader) count(value []byte) {
	r.read += len(value)
	if r.read > r.memory.held {
		r.t.Fatalf("%d bytes were read, but only %d are reserved", r.read, r.memory.held)
	}
}

func (r *budgetedReader) Get(key []byte) ([]byte, bool, error) {
	value, ok, err := r.Reader.Get(key)
	r.count(value)
	return value, ok, err
}

func (r *budgetedReader) NewIter(lower, upper []byte) (storage.Iterator, error) {
	it, err := r.Reader.NewIter(lower, upper)
	return budgetedIterator{it, r}, err
}

type budgetedIterator struct {
	storage.Iterator
	reader *budgetedReader
}

func (it budgetedIterator) Value() ([]byte, error) {
	value, err := it.Iterator.Value()
	it.reader.count(value)
	return value, err
}

func TestReadRecordsReservesMemoryBeforeReading(t *testing.T) {
	w := newWaitingWorld(t, newView(t), Policy{})
	value := make([]byte, 200_000)
	var running, finished []JobRef
	for range 3 {
		p := w.publish(NewEvent{})[0].Position
		for i := range 2 {
			w.want(Done, p, RecordWrite{Action: ActionStep, Name: fmt.Sprint(i), Value: value})
			w.want(Done, p, RecordWrite{Action: ActionSignal, Name: fmt.Sprint(i), Value: value})
		}
		running = append(running, JobRef{testPartition.Partition, Ref{Position: p}})
		p = w.publish(NewEvent{})[0].Position
		w.want(Done, p, RecordWrite{Action: ActionFinish, HasValue: true, Value: value})
		finished = append(finished, JobRef{testPartition.Partition, Ref{Position: p}})
	}
	for name, c := range map[string]struct {
		query           RecordQuery
		limit, wantJobs int
	}{
		"no memory":       {RecordQuery{Jobs: finished, OnlyEnded: true}, 1000, 0},
		"one result":      {RecordQuery{Jobs: finished, OnlyEnded: true}, 1e6, 1},
		"all results":     {RecordQuery{Jobs: finished, OnlyEnded: true}, 2e6, 3},
		"unfinished jobs": {RecordQuery{Jobs: running, OnlyEnded: true}, MaxValueBytes, 3},
		"too many steps":  {RecordQuery{Jobs: running, Entries: true}, 1e6, 0},
		"some steps":      {RecordQuery{Jobs: running, Entries: true}, 4e6, 2},
	} {
		t.Run(name, func(t *testing.T) {
			c.query.Group, c.query.Bytes = 1, MaxRecordBytes
			local := &budget{limit: c.limit}
			reader := &budgetedReader{Reader: w.v, t: t, memory: local}
			page, err := ReadRecords(reader, testPartition.Topic, w.nowMS, &c.query, local)
			if len(page.Jobs) != c.wantJobs || (err != nil) != (c.wantJobs == 0) {
				t.Fatalf("read %d jobs, want %d; the error is %v", len(page.Jobs), c.wantJobs, err)
			}
			remote := &budget{limit: c.limit}
			if err := page.Hold(&c.query, remote); err != nil || local.held != remote.held {
				t.Errorf("%d bytes remain reserved, but the page needs %d: %v", local.held, remote.held, err)
			}
		})
	}
}
