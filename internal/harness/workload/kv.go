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
)

// Store is the target of a load on keys: Almanac's API or etcd's. A call with several keys is
// one transaction. It is safe for concurrent use.
type Store interface {
	Put(ctx context.Context, keys [][]byte, value []byte) error
	Get(ctx context.Context, keys [][]byte) error
	// Update reads keys and then writes them, in a transaction that is tried again until nobody is
	// in its way. It calls begins for each try.
	Update(ctx context.Context, keys [][]byte, value []byte, onAttempt func()) error
	// Scan reads all keys from first up to end, with their values, as of one revision, and returns
	// their number.
	Scan(ctx context.Context, first, end []byte) (int, error)
	Close() error
}

// Op says which operations a load does.
type Op string

// These are the operations. Mixed is half gets and half puts. A Scan reads all keys of the load,
// and each key counts. A Transfer updates a key of the lower half of all keys and one of the upper
// half, so that two ranges may take part. Contend updates the first key.
const (
	Put      Op = "put"
	Get      Op = "get"
	Mixed    Op = "mixed"
	Scan     Op = "scan"
	Transfer Op = "transfer"
	Contend  Op = "hot"
)

// Keys is a load on random keys. The clients share the stores in turn.
type Keys struct {
	Stores []Store
	Op     Op
	Number int // number of different keys
	Hot    int // number of keys that requests use; 0: all
	Values Filler
	// Timeout limits each request.
	Timeout time.Duration
	// Conflicts counts how often transactions began anew, because others had changed what they had
	// read; nil: nobody asks.
	Conflicts *atomic.Int64
}

// conflictCounter returns what a transaction calls at the begin of each try. It counts all but the first.
func conflictCounter(n *atomic.Int64) (onAttempt func()) {
	isRetry := false
	return func() {
		if isRetry && n != nil {
			n.Add(1)
		}
		isRetry = true
	}
}

// Request returns the function with which a client sends requests.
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

// Fill writes every key once, so that gets find one, with batch keys in a request. A load
// of scans keeps the keys if all are there.
func (k Keys) Fill(ctx context.Context, clients, batch int, w io.Writer) error {
	if k.Op == Scan {
		if n, err := k.Stores[0].Scan(ctx, Key(0), Key(k.Number)); err != nil || n == k.Number {
			return err
		}
	}
	fmt.Fprintf(w, "writing %d keys\n", k.Number)
	var next atomic.Int64
	t, err := Load{Clients: clients, Batch: batch, Count: int64(k.Number), Request: func(i int) Request {
		return func(ctx context.Context, random *rand.Rand, n int) (int, error) {
			keys, end := make([][]byte, n), int(next.Add(int64(n)))
			for j := range keys {
				keys[j] = Key(end - n + j)
			}
			return n, k.Stores[i%len(k.Stores)].Put(ctx, keys, k.Values.Value(random.Int64()))
		}
	}}.Run(ctx, w)
	if err == nil {
		err = t.FirstError
	}
	return err
}

// Key returns the ith key.
func Key(i int) []byte {
	return strconv.AppendInt([]byte("bench/"), int64(1_000_000_000+i), 10)
}

// randomKeys returns n different keys, because a transaction must not write a key twice. n is
// at most keys.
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
