//go:build e2e

package badinput

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	etcd "go.etcd.io/etcd/client/v3"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// A read is charged for the memory of what it returns. A node therefore serves a keys-only read
// even if the values would exceed the memory limit of one response. This holds for both APIs and on
// every node.
func TestKeysOnlyReadIsNotChargedForValues(t *testing.T) {
	tier.NeedProcesses(t)
	tier.Long(t)
	t.Parallel()
	c := processesWithin(t, "512MiB", 3)
	if err := c.StartAll(); err != nil {
		t.Fatal(err)
	}
	s := shell{c.Endpoints()}
	for _, n := range c.Nodes {
		awaitLog(t, n, "almanac init")
	}
	s.ok(t, "init")
	s.ok(t, "kv", "put", "witness", "unharmed")
	ctx, cancel := context.WithTimeout(t.Context(), 6*time.Minute)
	defer cancel()
	const large, small = 40, 200_000
	fill := connect(t, client.Options{}, c.Nodes[0].Address)
	for i := range large {
		if _, err := fill.KV.Put(ctx, fmt.Appendf(nil, "large/%d", i), bytes.Repeat([]byte{'v'}, 1e6)); err != nil {
			t.Fatal(err)
		}
	}
	for i := 0; i < small; {
		var txn client.Txn
		for ; i < small && len(txn.Then) < 5000; i++ {
			txn.Then = append(txn.Then, client.OpPut(fmt.Appendf(nil, "small/%06d", i), []byte("v")))
		}
		if _, err := fill.KV.Txn(ctx, txn); err != nil {
			t.Fatal(err)
		}
	}
	for _, n := range c.Nodes {
		ours, theirs := connect(t, client.Options{}, n.Address), etcdClient(t, n.Address)
		// get waits while the node is busy, as our own client does.
		get := func(key string, o ...etcd.OpOption) (*etcd.GetResponse, error) {
			for {
				if r, err := theirs.Get(ctx, key, o...); !errors.Is(err, rpctypes.ErrTooManyRequests) {
					return r, err
				}
				<-time.After(10 * time.Millisecond)
			}
		}
		for prefix, want := range map[string]int{"large/": large, "small/": small} {
			got, err := ours.KV.Range(ctx, client.Prefix([]byte(prefix)), client.RangeOptions{KeysOnly: true})
			if err != nil || len(got.KVs) != want {
				t.Errorf("node %d, keys of %s: %v", n.Index, prefix, err)
			}
			counted, err := ours.KV.Range(ctx, client.Prefix([]byte(prefix)), client.RangeOptions{CountOnly: true})
			if err != nil || counted.Count != int64(want) {
				t.Errorf("node %d, number of %s: %v", n.Index, prefix, err)
			}
			same, err := get(prefix, etcd.WithPrefix(), etcd.WithKeysOnly())
			if err != nil || len(same.Kvs) != want {
				t.Errorf("node %d, keys of %s by etcd's API: %v", n.Index, prefix, err)
			}
		}
		last, err := get("large/", etcd.WithPrefix(), etcd.WithSort(etcd.SortByKey, etcd.SortDescend),
			etcd.WithLimit(1))
		if err != nil || len(last.Kvs) != 1 || string(last.Kvs[0].Key) != "large/9" || len(last.Kvs[0].Value) != 1e6 {
			t.Errorf("node %d, the last of many: %v", n.Index, err)
		}
		_, err = get("large/", etcd.WithPrefix())
		if status.Code(err) != codes.ResourceExhausted || !strings.Contains(err.Error(), "48 MiB") {
			t.Errorf("node %d, all values: %v", n.Index, err)
		}
		_, err = ours.KV.Range(ctx, client.Prefix([]byte("large/")), client.RangeOptions{})
		wantRefusal(t, err, client.ReasonTooLarge, "48 MiB")
	}
}
