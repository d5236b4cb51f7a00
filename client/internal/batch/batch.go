// Package batch lets calls that start at the same time share a request. It knows nothing of
// connections and retries.
//
// The first caller leads a batch, as in group commit. It yields the processor for as long as other
// callers join, and then sends the request. No batch waits for a timer or for an earlier request,
// so a lone call is not delayed.
package batch

import (
	"context"
	"runtime"
	"sync"

	"github.com/almanacdb/almanac/client/internal/rpcerr"
)

// MaxItems is the maximum number of items in a request.
const MaxItems = 100

// SendFunc makes one idempotent request. Unless it fails, it returns one result for each item, in
// order.
type SendFunc[Item, Result any] func(context.Context, []Item) ([]Result, *rpcerr.Error)

// Batcher holds the batches that callers can still join. The zero value is ready for use.
type Batcher[Key comparable, Item, Result any] struct {
	mu   sync.Mutex // also protects the items of the open batches
	open map[Key]*batch[Item, Result]
}

type batch[Item, Result any] struct {
	items   []Item
	done    chan struct{} // closed when the next two fields are set
	results []Result
	err     *rpcerr.Error
}

// Do returns the result for an item. The calls with one key must have equivalent functions `send`.
// The item must never change, because the request can outlast the call.
//
// If a shared request fails, each caller sends its item again, alone. A caller therefore never gets
// an error that another's item or context has caused.
func (r *Batcher[Key, Item, Result]) Do(
	ctx context.Context, key Key, item Item, send SendFunc[Item, Result],
) (Result, *rpcerr.Error) {
	b, index := r.join(key, item)
	if index == 0 {
		r.gather(key, b)
		if len(b.items) == 1 {
			return One(ctx, item, send)
		}
		b.results, b.err = send(ctx, b.items)
		close(b.done)
	}
	select {
	case <-b.done:
		if b.err == nil {
			return b.results[index], nil
		}
	case <-ctx.Done():
	}
	return One(ctx, item, send)
}

// One sends an item in a request of its own.
func One[Item, Result any](ctx context.Context, item Item, send SendFunc[Item, Result]) (zero Result, _ *rpcerr.Error) {
	results, err := send(ctx, []Item{item})
	if err != nil {
		return zero, err
	}
	return results[0], nil
}

// join adds an item to the key's open batch, or opens one. It returns the item's index.
func (r *Batcher[Key, Item, Result]) join(key Key, item Item) (*batch[Item, Result], int) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.open == nil {
		r.open = map[Key]*batch[Item, Result]{}
	}
	b := r.open[key]
	if b == nil || len(b.items) == MaxItems {
		b = &batch[Item, Result]{done: make(chan struct{})}
		r.open[key] = b
	}
	b.items = append(b.items, item)
	return b, len(b.items) - 1
}

// gather lets other goroutines run until the batch stops growing, and then closes it.
func (r *Batcher[Key, Item, Result]) gather(key Key, b *batch[Item, Result]) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for size := 0; size < len(b.items); {
		size = len(b.items)
		r.mu.Unlock()
		runtime.Gosched()
		r.mu.Lock()
	}
	if r.open[key] == b { // A full batch may have a successor.
		delete(r.open, key)
	}
}
