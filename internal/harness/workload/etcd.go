package workload

import (
	"context"
	"errors"
	"fmt"
	"time"

	etcd "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"go.uber.org/zap"
)

type etcdStore struct{ c *etcd.Client }

// Etcd returns a Store that is backed by an etcd cluster. It uses etcd's Go client, which spreads
// requests over all endpoints.
func Etcd(ctx context.Context, endpoints ...string) (Store, error) {
	c, err := openEtcd(ctx, endpoints...)
	if err != nil {
		return nil, err
	}
	return etcdStore{c}, nil
}

func openEtcd(ctx context.Context, endpoints ...string) (*etcd.Client, error) {
	c, err := etcd.New(etcd.Config{
		Endpoints: endpoints, DialTimeout: 5 * time.Second, Context: ctx, Logger: zap.NewNop(),
	})
	if err != nil {
		return nil, fmt.Errorf("connecting to etcd at %v: %w", endpoints, err)
	}
	return c, nil
}

// EtcdLeader returns the endpoint of the etcd leader. It queries each endpoint until one reports
// that it is the leader.
func EtcdLeader(ctx context.Context, endpoints []string) (string, error) {
	c, err := openEtcd(ctx, endpoints...)
	if err != nil {
		return "", err
	}
	defer func() { _ = c.Close() }()
	for _, e := range endpoints {
		s, err := c.Status(ctx, e)
		if err == nil && s.Leader != 0 && s.Leader == s.Header.GetMemberId() {
			return e, nil
		}
	}
	return "", errors.New("none of the etcd endpoints is the leader")
}

func (s etcdStore) Close() error { return s.c.Close() }

func (s etcdStore) Put(ctx context.Context, keys [][]byte, value []byte) error {
	if len(keys) == 1 {
		_, err := s.c.Put(ctx, string(keys[0]), string(value))
		return err
	}
	ops := make([]etcd.Op, len(keys))
	for i, k := range keys {
		ops[i] = etcd.OpPut(string(k), string(value))
	}
	_, err := s.c.Txn(ctx).Then(ops...).Commit()
	return err
}

func (s etcdStore) Get(ctx context.Context, keys [][]byte) error {
	if len(keys) == 1 {
		_, err := s.c.Get(ctx, string(keys[0]))
		return err
	}
	ops := make([]etcd.Op, len(keys))
	for i, k := range keys {
		ops[i] = etcd.OpGet(string(k))
	}
	_, err := s.c.Txn(ctx).Then(ops...).Commit()
	return err
}

func (s etcdStore) Update(ctx context.Context, keys [][]byte, value []byte, onAttempt func()) error {
	_, err := concurrency.NewSTM(s.c, func(tx concurrency.STM) error {
		onAttempt()
		for _, k := range keys {
			tx.Get(string(k))
			tx.Put(string(k), string(value))
		}
		return nil
	}, concurrency.WithAbortContext(ctx))
	return err
}

// Scan reads in pages, because etcd returns the result of each request in a single message.
func (s etcdStore) Scan(ctx context.Context, first, end []byte) (n int, err error) {
	options := []etcd.OpOption{etcd.WithRange(string(end)), etcd.WithLimit(1000)}
	for {
		page, err := s.c.Get(ctx, string(first), options...)
		if err != nil {
			return n, err
		}
		n += len(page.Kvs)
		if !page.More || len(page.Kvs) == 0 {
			return n, nil
		}
		if len(options) == 2 {
			options = append(options, etcd.WithRev(page.Header.Revision))
		}
		first = append(page.Kvs[len(page.Kvs)-1].Key, 0)
	}
}
