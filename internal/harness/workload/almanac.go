package workload

import (
	"bytes"
	"cmp"
	"context"
	"errors"
	"net"

	"google.golang.org/grpc"

	"github.com/almanacdb/almanac/client"
)

// OnlyAt returns a dial option that restricts a client to the node at the given address. By
// default, a client also sends calls directly to the leaders of ranges.
func OnlyAt(address string) grpc.DialOption {
	return grpc.WithContextDialer(func(ctx context.Context, to string) (net.Conn, error) {
		if to != address {
			return nil, errors.New("this client is restricted to a single node")
		}
		return new(net.Dialer).DialContext(ctx, "tcp", to)
	})
}

type almanacStore struct {
	c        *client.Client
	keyspace string
	kv       *client.KV
	// read holds the options for single-key gets.
	read []client.ReadOption
}

// Almanac returns a Store for a keyspace of an Almanac cluster. An empty name selects the default
// keyspace. The read options apply only to single-key gets. Closing the store closes the client.
func Almanac(c *client.Client, keyspace string, read ...client.ReadOption) Store {
	return almanacStore{c, keyspace, c.WithKeyspace(keyspace), read}
}

func (s almanacStore) Close() error { return s.c.Close() }

func (s almanacStore) Put(ctx context.Context, keys [][]byte, value []byte) error {
	if len(keys) == 1 {
		_, err := s.kv.Put(ctx, keys[0], value)
		return err
	}
	t := client.Txn{Then: make([]client.Op, len(keys))}
	for i, k := range keys {
		t.Then[i] = client.OpPut(k, value)
	}
	_, err := s.kv.Txn(ctx, t)
	return err
}

func (s almanacStore) Get(ctx context.Context, keys [][]byte) error {
	if len(keys) == 1 {
		_, err := s.kv.Get(ctx, keys[0], s.read...)
		return err
	}
	t := client.Txn{Then: make([]client.Op, len(keys))}
	for i, k := range keys {
		t.Then[i] = client.OpRange(client.Key(k), client.RangeOptions{})
	}
	_, err := s.kv.Txn(ctx, t)
	return err
}

func (s almanacStore) Update(ctx context.Context, keys [][]byte, value []byte, onAttempt func()) error {
	_, err := s.c.Update(ctx, func(tx *client.Tx) error {
		onAttempt()
		tx = tx.WithKeyspace(s.keyspace)
		for _, k := range keys {
			if _, err := tx.Get(ctx, k); err != nil {
				return err
			}
			tx.Put(k, value)
		}
		return nil
	})
	return err
}

func (s almanacStore) Scan(ctx context.Context, first, end []byte) (n int, err error) {
	for _, err := range s.kv.Scan(ctx, client.Between(first, end), client.ScanOptions{}) {
		if err != nil {
			return n, err
		}
		n++
	}
	return n, nil
}

// KeysLeader returns the client address of the node that leads the range containing the workload's
// first key, Key(0).
func KeysLeader(ctx context.Context, c *client.Client, keyspace string) (string, error) {
	ranges, err := c.Cluster.Ranges(ctx, cmp.Or(keyspace, "default"), "")
	if err != nil {
		return "", err
	}
	key := Key(0)
	for _, r := range ranges {
		if bytes.Compare(r.GetStart(), key) <= 0 && (len(r.GetEnd()) == 0 || bytes.Compare(key, r.GetEnd()) < 0) {
			return nodeAddress(ctx, c, r.GetLeader())
		}
	}
	return "", errors.New("no range holds the keys of the benchmark")
}

// TopicLeader returns the client address of the node that leads a topic's first range.
func TopicLeader(ctx context.Context, c *client.Client, topic string) (string, error) {
	ranges, err := c.Cluster.Ranges(ctx, "", topic)
	if err != nil {
		return "", err
	}
	var leader uint64
	if len(ranges) > 0 {
		leader = ranges[0].GetLeader()
	}
	return nodeAddress(ctx, c, leader)
}

// nodeAddress returns a node's client address.
func nodeAddress(ctx context.Context, c *client.Client, node uint64) (string, error) {
	nodes, err := c.Cluster.Nodes(ctx)
	if err != nil {
		return "", err
	}
	for _, n := range nodes {
		if n.GetNodeId() == node && node != 0 {
			return n.GetAddress(), nil
		}
	}
	return "", &client.Error{
		Reason: client.ReasonUnavailable, Message: "the range has no leader",
		Remedy: "wait until a leader is elected, or check the range with `almanac cluster ranges`",
	}
}
