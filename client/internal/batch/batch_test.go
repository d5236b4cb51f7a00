package batch

import (
	"context"
	"runtime"
	"slices"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/almanacdb/almanac/client/internal/rpcerr"
)

const callers = 5 * MaxItems

// callAtOnce makes the calls on one processor, so that they do not start before a leader yields.
func callAtOnce(call func(n int)) {
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(1))
	var calls sync.WaitGroup
	for n := range callers {
		calls.Go(func() { call(n) })
	}
	calls.Wait()
}

func TestBatcherSharesRequestsWithinAKey(t *testing.T) {
	var b Batcher[int, int, int]
	var requests atomic.Int32
	callAtOnce(func(n int) {
		key := n % 2
		result, err := b.Do(t.Context(), key, n, func(_ context.Context, items []int) ([]int, *rpcerr.Error) {
			requests.Add(1)
			if len(items) > MaxItems || slices.ContainsFunc(items, func(item int) bool { return item%2 != key }) {
				t.Errorf("a request for the key %d has the items %v", key, items)
			}
			return items, nil
		})
		if result != n || err != nil {
			t.Errorf("call %d returned %d, %v", n, result, err)
		}
	})
	if requests.Load() > callers/2 || len(b.open) > 0 {
		t.Errorf("%d calls made %d requests, and left %d batches open", callers, requests.Load(), len(b.open))
	}
}

func TestBatcherFailsOnlyTheCallsThatAreAtFault(t *testing.T) {
	var b Batcher[int, int, int]
	isInvalid := func(n int) bool { return n%7 == 0 }
	cancelled, cancel := context.WithCancel(t.Context())
	cancel()
	send := func(ctx context.Context, items []int) ([]int, *rpcerr.Error) {
		if ctx.Err() != nil {
			return nil, rpcerr.FromContext(ctx.Err())
		}
		if slices.ContainsFunc(items, isInvalid) {
			return nil, rpcerr.Invalid("an item is invalid")
		}
		return items, nil
	}
	callAtOnce(func(n int) {
		key := n % 50
		if n%3 == 0 {
			_, _ = b.Do(cancelled, key, n, send) // It may still succeed, in another's request.
			return
		}
		result, err := b.Do(t.Context(), key, n, send)
		if (err != nil) != isInvalid(n) || (err == nil && result != n) {
			t.Errorf("call %d returned %d, %v", n, result, err)
		}
	})
}

func TestBatcherReleasesACallerWhoseContextEnds(t *testing.T) {
	var b Batcher[int, int, int]
	b.join(0, 1) // This leader never sends its batch.
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	_, err := b.Do(ctx, 0, 2, func(ctx context.Context, _ []int) ([]int, *rpcerr.Error) {
		return nil, rpcerr.FromContext(ctx.Err())
	})
	if err == nil {
		t.Error("the call has succeeded")
	}
}
