package workload

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"math/rand/v2"
	"strconv"
	"sync/atomic"
	"time"

	"github.com/almanacdb/almanac/internal/network/wait"
)

// Store is the target of a key-value workload, accessed through either Almanac's or etcd's API. A
// call with several keys runs as one transaction. Implementations are safe for concurrent use.
type Store interface {
	Put(ctx context.Context, keys [][]byte, value []byte) error
	Get(ctx context.Context, keys [][]byte) error
	// Update reads the keys and then writes them, in one transaction. It retries the transaction
	// after each conflict, and calls onAttempt at the start of each attempt.
	Update(ctx context.Context, keys [][]byte, value []byte, onAttempt func()) error
	// Scan reads the keys and values in [first, end) at a single revision, and returns the number
	// of keys.
	Scan(ctx context.Context, first, end []byte) (int, error)
	Close() error
}

// Op selects the operation that a key-value workload performs.
type Op string

// These are the operations of a key-value workload. Besides Put and Get, there are:
//   - Mixed, which is half gets and half puts.
//   - Scan, which reads all keys of the workload and counts each key as one operation.
//   - Transfer, which updates two keys in a transaction. It picks one key from each half of the key
//     set, so the transaction can span two ranges.
//   - Contend, which makes all clients update the same key.
const (
	Put      Op = "put"
	Get      Op = "get"
	Mixed    Op = "mixed"
	Scan     Op = "scan"
	Transfer Op = "transfer"
	Contend  Op = "hot"
)

// Keys is a key-value workload on random keys. Its Stores are assigned round-robin to the clients.
type Keys struct {
	Stores []Store
	Op     Op
	Number int // number of distinct keys
	Hot    int // if not 0, gets and puts are limited to this many keys
	Values Filler
	// Timeout limits each request.
	Timeout time.Duration
	// Conflicts, if not nil, counts how often a transaction was retried because another transaction
	// changed a key that it had read.
	Conflicts *atomic.Int64
}

// conflictCounter returns a callback for one transaction to call at the start of each attempt. The
// callback increments n for every attempt except the first. If n is nil, nothing is counted.
func conflictCounter(n *atomic.Int64) (onAttempt func()) {
	isRetry := false
	return func() {
		if isRetry && n != nil {
			n.Add(1)
		}
		isRetry = true
	}
}

// Request returns the function that sends requests on behalf of the client with the given index.
// Assign this method to Load.Request.
func (k Keys) Request(client int) Request {
	store := k.Stores[client%len(k.Stores)]
	return func(ctx context.Context, random *rand.Rand, n int) (int, error) {
		ctx, cancel := context.WithTimeout(ctx, k.Timeout)
		defer cancel()
		switch k.Op {
		case Scan:
			return store.Scan(ctx, Key(0), Key(k.Number))
		case Transfer, Contend:
			keys := [][]byte{Key(0)}
			if half := k.Number / 2; k.Op == Transfer {
				keys = [][]byte{Key(random.IntN(half)), Key(half + random.IntN(k.Number-half))}
			}
			return 1, store.Update(ctx, keys, k.Values.Value(random.Int64()), conflictCounter(k.Conflicts))
		}
		keys := randomKeys(random, cmp.Or(k.Hot, k.Number), n)
		var err error
		if k.Op == Get || k.Op == Mixed && random.IntN(2) == 0 {
			err = store.Get(ctx, keys)
		} else {
			err = store.Put(ctx, keys, k.Values.Value(random.Int64()))
		}
		if err != nil {
			return 0, err
		}
		return n, nil
	}
}

// Fill writes every key once, so that reads find data. Each request writes `batch` keys. For a Scan
// workload, Fill writes nothing if all keys already exist. It retries requests that an overloaded
// server rejects, and stops at any other error.
func (k Keys) Fill(ctx context.Context, clients, batch int, w io.Writer) error {
	if k.Op == Scan {
		if n, err := k.Stores[0].Scan(ctx, Key(0), Key(k.Number)); err != nil || n == k.Number {
			return err
		}
	}
	fmt.Fprintf(w, "writing %d keys\n", k.Number)
	ctx, stop := context.WithCancelCause(ctx)
	defer stop(nil)
	var next atomic.Int64
	// The load fails only if ctx ends, and the cause of that is returned below.
	_, _ = Load{Clients: clients, Batch: batch, Count: int64(k.Number), Request: func(i int) Request {
		return func(ctx context.Context, random *rand.Rand, n int) (int, error) {
			keys, end := make([][]byte, n), int(next.Add(int64(n)))
			for j := range keys {
				keys[j] = Key(end - n + j)
			}
			for {
				err := k.Stores[i%len(k.Stores)].Put(ctx, keys, k.Values.Value(random.Int64()))
				if isBusyRejection(err) && ctx.Err() == nil {
					wait.Sleep(ctx, 10*time.Millisecond)
					continue
				}
				if err != nil {
					stop(err)
				}
				return n, err
			}
		}
	}}.Run(ctx, w)
	return context.Cause(ctx)
}

// Key returns the workload's key number i.
func Key(i int) []byte {
	return strconv.AppendInt([]byte("bench/"), int64(1_000_000_000+i), 10)
}

// randomKeys picks n distinct keys from the workload's key set, starting at a random key. They must
// be distinct because a transaction cannot write a key twice. The argument `keys` is the size of
// the set, and n must not exceed it.
func randomKeys(random *rand.Rand, keys, n int) [][]byte {
	picked := make([][]byte, 0, n)
	if n == 1 {
		return append(picked, Key(random.IntN(keys)))
	}
	first := random.IntN(keys)
	for i := range n {
		picked = append(picked, Key((first+i)%keys))
	}
	return picked
}
