package workflow

import (
	"context"
	"sync"
	"sync/atomic"
	"time"

	"github.com/almanacdb/almanac/internal/core/history"
)

// runTransaction runs a step that commits its own outcome.
func (a *Attempt) runTransaction(c *Call) error {
	start := time.Now()
	failure, err := a.commit(c, c.Commit, func(value []byte) *history.Entry {
		outcome := a.outcomeOf(&stepRun{call: c, start: start, end: time.Now(), value: value})
		return &history.Entry{Outcomes: []history.Outcome{outcome}}
	})
	if err != nil {
		return err
	}
	if failure == nil {
		return a.checkCancel()
	}
	run := &stepRun{call: c, start: start, end: time.Now(), err: failure}
	if outcome, final := a.conclude(run); final {
		return a.storeSteps(outcome)
	}
	return a.postpone(run)
}

// commit stores the next entry in a transaction, which it retries through outages. It returns
// either the transaction's own failure, or an error that ends the attempt, or neither.
func (a *Attempt) commit(c *Call, transact CommitFunc, entryOf func(value []byte) *history.Entry) (failure, err error) {
	// The size of the value is not known yet, so many new calls must go first.
	if sizeOf(&history.Entry{Began: a.replay.unstored}) > (maxEntryBytes-MaxValueBytes)/2 {
		if err := a.storeCalls(); err != nil {
			return nil, err
		}
	}
	// The transaction's goroutine uses the attempt's state, but must not once it is abandoned.
	var mu sync.Mutex
	var ended bool
	var entry *history.Entry
	var data []byte
	encode := func(value []byte) (_ []byte, err error) {
		mu.Lock()
		defer mu.Unlock()
		if ended {
			return nil, ErrTimeout
		}
		entry = entryOf(value)
		entry.Began = a.replay.unstored
		data, err = a.encode(entry)
		return data, err
	}
	key := a.keyOf(c)
	for n := 0; ; n++ {
		if err := a.checkStart(); err != nil {
			return nil, err
		}
		name := a.nextName()
		var outage atomic.Bool
		finished := make(chan *stepRun, 1)
		a.start(c, func(ctx context.Context) ([]byte, error) {
			down, err := transact(ctx, key, name, encode)
			outage.Store(down)
			return nil, err
		}, finished)
		failure = a.nextRun(a.newWatch(c), finished).err
		mu.Lock()
		ended = isTimeout(failure)
		mu.Unlock()
		if failure == nil {
			return nil, a.accept(entry, len(data))
		}
		// Any failure, even one of the function, may be the effect of an earlier commit.
		switch stored, err := a.isStored(data); {
		case err != nil:
			return nil, err
		case stored:
			return nil, a.accept(entry, len(data))
		case ended || !outage.Load():
			return failure, nil
		}
		if err := a.job.Pause(a.ctx, n); err != nil {
			return nil, err
		}
	}
}
