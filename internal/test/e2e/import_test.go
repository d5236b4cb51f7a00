//go:build e2e

package e2e

import (
	"context"
	"fmt"
	"os/exec"
	"strings"
	"testing"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/tier"
)

func TestKilledImportEndsEqualToEtcdWhenRunAgain(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	const keys = 30_000
	address, c, ctx := startEtcd(t), start(t, 3), poll.Context(t, 3*time.Minute)
	c.mustRun("cluster", "split", "k15")
	source, target := etcdClient(t, address), etcdClient(t, c.Endpoints())
	lease := retried(t, "a lease", func(ctx context.Context) (*clientv3.LeaseGrantResponse, error) {
		return source.Grant(ctx, 600)
	})
	for i := 0; i < keys; i += 100 {
		ops := []clientv3.Op{clientv3.OpPut(fmt.Sprintf("k%05d-leased", i), "", clientv3.WithLease(lease.ID))}
		for j := i + 1; j < i+100; j++ {
			ops = append(ops, clientv3.OpPut(fmt.Sprintf("k%05d", j), fmt.Sprint(j)))
		}
		if _, err := source.Txn(ctx).Then(ops...).Commit(); err != nil {
			t.Fatal(err)
		}
	}
	first := exec.Command(binary, "--endpoints", c.Endpoints(), "etcd", "import", "--from", address)
	if err := first.Start(); err != nil {
		t.Fatal(err)
	}
	for range target.Watch(ctx, "k00500-leased", clientv3.WithRev(1)) {
		break
	}
	_ = first.Process.Kill()
	_ = first.Wait()
	c.Kill(c.Nodes[0], "the import must use the other nodes")
	t.Log(c.mustRun("etcd", "import", "--from", address))
	contents := func(from *clientv3.Client) string {
		var b strings.Builder
		for _, kv := range retried(t, "all keys", func(ctx context.Context) (*clientv3.GetResponse, error) {
			return from.Get(ctx, "", clientv3.WithPrefix())
		}).Kvs {
			fmt.Fprintf(&b, "%s=%s %d\n", kv.Key, kv.Value, kv.Lease)
		}
		return b.String()
	}
	if got, want := contents(target), contents(source); got != want {
		t.Errorf("the target's %d keys differ from the source's", strings.Count(got, "\n"))
	}
	if out := c.mustRun("etcd", "import", "--from", address); !strings.Contains(out, "written: 0, deleted: 0") {
		t.Error(out)
	}
}
