//go:build e2e

package e2e

import (
	"crypto/rand"
	"fmt"
	"strings"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/proctest"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// TestDefaultKeyspaceSplitsAutomatically fills the default keyspace through the etcd API until it
// splits. Transactions and deletes of etcd clients must keep working, even across a range boundary.
func TestDefaultKeyspaceSplitsAutomatically(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	c := start(t, 3)
	ctx := poll.Context(t, 2*time.Minute)
	poll.True(t, "the feature level at which default splits", func() bool {
		k, err := c.Client.Keyspaces.Describe(ctx, "default")
		if err != nil {
			t.Fatal(err)
		}
		return k.GetSplitBytes() == 96<<20
	})
	if a := c.cli("keyspace", "alter", "default", "--split-size", "8MiB"); a.code != 0 {
		t.Fatal(a.err)
	}
	etcd := proctest.NewEtcdClient(t, strings.Split(c.Endpoints(), ",")...)
	key := func(n int) string { return fmt.Sprintf("k%06d", n) }
	value, keys := make([]byte, 64<<10), 0
	_, _ = rand.Read(value) // the size of a range is what it takes on disk, compressed
	for ranges := uint32(1); ranges < 3; {
		for range 20 {
			// "first" stays in the first range, so the transaction writes two once the new keys are
			// in another.
			resp, err := etcd.Txn(ctx).If(clientv3.Compare(clientv3.Version(key(keys)), "=", 0)).
				Then(clientv3.OpPut(key(keys), string(value)), clientv3.OpPut("first", key(keys))).Commit()
			if err != nil || !resp.Succeeded {
				t.Fatalf("key %d: %v, %v", keys, resp, err)
			}
			keys++
		}
		k, err := c.Client.Keyspaces.Describe(ctx, "default")
		if err != nil {
			t.Fatal(err)
		}
		ranges = k.GetRanges()
	}
	t.Logf("%d keys are in several ranges", keys)
	got, err := etcd.Get(ctx, "first")
	if err != nil || string(got.Kvs[0].Value) != key(keys-1) {
		t.Errorf("the last transaction: %v, %v", got, err)
	}
	list, err := c.Client.Cluster.Ranges(ctx, "default", "")
	if err != nil {
		t.Fatal(err)
	}
	var border int
	// a border has no zeros at its end that it does not need
	whole := (string(list[1].GetStart()) + "000000")[:len(key(0))]
	if _, err := fmt.Sscanf(whole, "k%d", &border); err != nil || border < 5 {
		t.Fatalf("the second range starts at %q: %v", list[1].GetStart(), err)
	}
	around := []clientv3.OpOption{clientv3.WithRange(key(border + 5)), clientv3.WithPrevKV()}
	gone, err := etcd.Delete(ctx, key(border-5), around...)
	if err != nil || gone.Deleted != 10 || len(gone.PrevKvs) != 10 {
		t.Fatalf("deleted around %s: %v, %v", key(border), gone, err)
	}
	left, err := etcd.Get(ctx, "", clientv3.WithPrefix(), clientv3.WithRev(gone.Header.Revision),
		clientv3.WithCountOnly())
	if err != nil || int(left.Count) != keys-9 {
		t.Errorf("then there are: %v, %v", left, err)
	}
}
