package proctest

import (
	"context"
	"errors"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.uber.org/zap"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/test/lincheck"
)

// Store is the set of key operations that both Almanac's own API and the etcd API offer.
type Store interface {
	Get(ctx context.Context, key string) (value string, present bool, err error)
	Put(ctx context.Context, key, value string) error
	Delete(ctx context.Context, key string) (present bool, err error)
	// Swap writes in.Value if the key has the value in.Expect, or if the key does not exist and
	// in.Absent is set.
	Swap(ctx context.Context, in lincheck.Input) (swapped bool, err error)
	// Txn writes all pairs of then in one transaction, if every key of ifs has the given value.
	Txn(ctx context.Context, ifs, then []Pair) (done bool, err error)
	// Range returns a consistent snapshot of all keys with a prefix.
	Range(ctx context.Context, prefix string) (map[string]string, error)
	// Rejected reports whether a write that failed with err definitely had no effect and never
	// will.
	Rejected(err error) bool
}

// Pair is a key and its value.
type Pair struct{ Key, Value string }

// Do runs the operation in on its key.
func Do(ctx context.Context, s Store, in lincheck.Input) (out lincheck.Output, err error) {
	switch in.Op {
	case lincheck.Get:
		out.Value, out.Present, err = s.Get(ctx, in.Key)
	case lincheck.Put:
		err = s.Put(ctx, in.Key, in.Value)
	case lincheck.Delete:
		out.Present, err = s.Delete(ctx, in.Key)
	default:
		out.Swapped, err = s.Swap(ctx, in)
	}
	return out, err
}

// Almanac is a Store that uses almanac.v1.
type Almanac struct{ KV *client.KV }

// Get implements Store.
func (s Almanac) Get(ctx context.Context, key string) (string, bool, error) {
	kv, err := s.KV.Get(ctx, []byte(key))
	if kv == nil {
		return "", false, err
	}
	return string(kv.Value), true, err
}

// Put implements Store.
func (s Almanac) Put(ctx context.Context, key, value string) error {
	_, err := s.KV.Put(ctx, []byte(key), []byte(value))
	return err
}

// Delete implements Store.
func (s Almanac) Delete(ctx context.Context, key string) (bool, error) {
	r, err := s.KV.Delete(ctx, client.Key([]byte(key)))
	return r.Deleted == 1, err
}

// Swap implements Store.
func (s Almanac) Swap(ctx context.Context, in lincheck.Input) (bool, error) {
	if in.Absent {
		_, err := s.KV.PutIfAbsent(ctx, []byte(in.Key), []byte(in.Value))
		if client.ReasonOf(err) == client.ReasonCompareFailed {
			return false, nil
		}
		return err == nil, err
	}
	return s.Txn(ctx, []Pair{{in.Key, in.Expect}}, []Pair{{in.Key, in.Value}})
}

// OptimisticStore is a Store that implements Swap as an optimistic read-modify-write transaction.
type OptimisticStore struct {
	Almanac
	Client *client.Client
}

// Swap implements Store.
func (s OptimisticStore) Swap(ctx context.Context, in lincheck.Input) (swapped bool, err error) {
	_, err = s.Client.Update(ctx, func(tx *client.Tx) error {
		kv, err := tx.Get(ctx, []byte(in.Key))
		if err != nil {
			return err
		}
		if swapped = in.Absent == (kv == nil) && (kv == nil || string(kv.Value) == in.Expect); swapped {
			tx.Put([]byte(in.Key), []byte(in.Value))
		}
		return nil
	})
	return swapped && err == nil, err
}

// Txn implements Store.
func (s Almanac) Txn(ctx context.Context, ifs, then []Pair) (bool, error) {
	var t client.Txn
	for _, p := range ifs {
		t.If = append(t.If, client.CompareValue([]byte(p.Key), client.Equal, []byte(p.Value)))
	}
	for _, p := range then {
		t.Then = append(t.Then, client.OpPut([]byte(p.Key), []byte(p.Value)))
	}
	r, err := s.KV.Txn(ctx, t)
	return err == nil && r.Succeeded, err
}

// Range implements Store.
func (s Almanac) Range(ctx context.Context, prefix string) (map[string]string, error) {
	r, err := s.KV.Range(ctx, client.Prefix([]byte(prefix)), client.RangeOptions{})
	if err != nil {
		return nil, err
	}
	found := make(map[string]string, len(r.KVs))
	for _, kv := range r.KVs {
		found[string(kv.Key)] = string(kv.Value)
	}
	return found, nil
}

// Rejected implements Store, using the documented error reasons.
func (s Almanac) Rejected(err error) bool { return DefinitelyFailed(err) }

// DefinitelyFailed reports whether an error of the Go client means that a write had no effect and
// never will. Every error reason guarantees this, except those for an unknown outcome, an internal
// error and corruption. The checkers rely on this guarantee, so they report a write that took
// effect despite such an error.
func DefinitelyFailed(err error) bool {
	switch client.ReasonOf(err) {
	case "", client.ReasonUnknownOutcome, client.ReasonInternal, "corrupt":
		return false
	}
	return true
}

// Etcd is a Store that uses etcd's API.
type Etcd struct{ KV clientv3.KV }

// Get implements Store.
func (s Etcd) Get(ctx context.Context, key string) (string, bool, error) {
	r, err := s.KV.Get(ctx, key)
	if err != nil || len(r.Kvs) == 0 {
		return "", false, err
	}
	return string(r.Kvs[0].Value), true, nil
}

// Put implements Store.
func (s Etcd) Put(ctx context.Context, key, value string) error {
	_, err := s.KV.Put(ctx, key, value)
	return err
}

// Delete implements Store.
func (s Etcd) Delete(ctx context.Context, key string) (bool, error) {
	r, err := s.KV.Delete(ctx, key)
	return err == nil && r.Deleted == 1, err
}

// Swap implements Store.
func (s Etcd) Swap(ctx context.Context, in lincheck.Input) (bool, error) {
	if !in.Absent {
		return s.Txn(ctx, []Pair{{in.Key, in.Expect}}, []Pair{{in.Key, in.Value}})
	}
	r, err := s.KV.Txn(ctx).If(clientv3.Compare(clientv3.CreateRevision(in.Key), "=", 0)).
		Then(clientv3.OpPut(in.Key, in.Value)).Commit()
	return err == nil && r.Succeeded, err
}

// Txn implements Store.
func (s Etcd) Txn(ctx context.Context, ifs, then []Pair) (bool, error) {
	var compares []clientv3.Cmp
	for _, p := range ifs {
		compares = append(compares, clientv3.Compare(clientv3.Value(p.Key), "=", p.Value))
	}
	var puts []clientv3.Op
	for _, p := range then {
		puts = append(puts, clientv3.OpPut(p.Key, p.Value))
	}
	r, err := s.KV.Txn(ctx).If(compares...).Then(puts...).Commit()
	return err == nil && r.Succeeded, err
}

// Range implements Store.
func (s Etcd) Range(ctx context.Context, prefix string) (map[string]string, error) {
	r, err := s.KV.Get(ctx, prefix, clientv3.WithPrefix())
	if err != nil {
		return nil, err
	}
	found := make(map[string]string, len(r.Kvs))
	for _, kv := range r.Kvs {
		found[string(kv.Key)] = string(kv.Value)
	}
	return found, nil
}

// Rejected implements Store. In the etcd API, only ErrTooManyRequests guarantees that the write had
// no effect.
func (s Etcd) Rejected(err error) bool { return errors.Is(err, rpctypes.ErrTooManyRequests) }

// NewEtcdClient returns etcd's own client.
func NewEtcdClient(t *testing.T, endpoints ...string) *clientv3.Client {
	t.Helper()
	cl, err := clientv3.New(clientv3.Config{Endpoints: endpoints, DialTimeout: 5 * time.Second, Logger: zap.NewNop()})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { _ = cl.Close() })
	return cl
}
