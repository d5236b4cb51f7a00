//go:build e2e

package e2e

import (
	"context"
	"fmt"
	"math/rand/v2"
	"os/exec"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	electionpb "go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	lockpb "go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"

	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/proctest"
)

// acquireFunc waits for the lock "q", and returns a fencing token, or 0 if it has none.
type acquireFunc func(ctx context.Context, etcd *clientv3.Client, lease clientv3.LeaseID) (int64, error)

var acquireFuncs = []acquireFunc{
	func(ctx context.Context, etcd *clientv3.Client, lease clientv3.LeaseID) (int64, error) {
		request := &lockpb.LockRequest{Name: []byte("q"), Lease: int64(lease)}
		r, err := lockpb.NewLockClient(etcd.ActiveConnection()).Lock(ctx, request)
		return r.GetHeader().GetRevision(), err
	},
	func(ctx context.Context, etcd *clientv3.Client, lease clientv3.LeaseID) (int64, error) {
		request := &electionpb.CampaignRequest{Name: []byte("q"), Lease: int64(lease)}
		_, err := electionpb.NewElectionClient(etcd.ActiveConnection()).Campaign(ctx, request)
		return 0, err
	},
	func(ctx context.Context, etcd *clientv3.Client, lease clientv3.LeaseID) (int64, error) {
		session, err := concurrency.NewSession(etcd, concurrency.WithLease(lease), concurrency.WithContext(ctx))
		if err != nil {
			return 0, err
		}
		defer session.Orphan()
		return 0, concurrency.NewMutex(session, "q").Lock(ctx)
	},
}

// exclusionCheck counts the holders of the lock, which all run in this process.
type exclusionCheck struct {
	t                     *testing.T
	holders, turns, token atomic.Int64
}

func (x *exclusionCheck) hold(ctx context.Context, token int64) {
	holders := x.holders.Add(1)
	if holders > 1 {
		x.t.Error("two clients hold the lock")
	}
	if token != 0 {
		earlier := x.token.Swap(token)
		if earlier >= token {
			x.t.Errorf("the revision %d is not above %d of an earlier holder", token, earlier)
		}
	}
	proctest.Pause(ctx, 10*time.Millisecond)
	x.holders.Add(-1)
	x.turns.Add(1)
}

// contend takes and releases the lock until ctx is done. Each turn has a lease that outlasts the
// test. A client retries with that lease, so a key that stays behind would block all others.
func (x *exclusionCheck) contend(ctx context.Context, etcd *clientv3.Client, acquire acquireFunc) {
	repeat := func(timeout time.Duration, call func(context.Context) error) bool {
		for ctx.Err() == nil {
			attempt, cancel := context.WithTimeout(ctx, timeout)
			err := call(attempt)
			cancel()
			if err == nil {
				return true
			}
			proctest.Pause(ctx, 20*time.Millisecond)
		}
		return false
	}
	for {
		var lease clientv3.LeaseID
		var token int64
		held := repeat(3*time.Second, func(ctx context.Context) (err error) {
			lease = clientv3.LeaseID(rand.Int64()) // spreads the keys over the ranges
			_, err = pb.NewLeaseClient(etcd.ActiveConnection()).LeaseGrant(ctx, &pb.LeaseGrantRequest{ID: int64(lease), TTL: 3600})
			return err
		}) && repeat(time.Second, func(ctx context.Context) (err error) {
			token, err = acquire(ctx, etcd, lease)
			return err
		})
		if !held {
			return
		}
		x.hold(ctx, token)
		repeat(3*time.Second, func(ctx context.Context) error {
			_, err := etcd.Revoke(ctx, lease)
			if err != nil && strings.Contains(err.Error(), "lease not found") {
				return nil
			}
			return err
		})
	}
}

// Each node is paused and then killed in turn, and the range of the lock splits between its keys.
func TestLockExcludesUnderKillsAndSplits(t *testing.T) {
	t.Parallel()
	c := start(t, 3)
	ctx, stop := context.WithCancel(t.Context())
	x := &exclusionCheck{t: t}
	var contenders sync.WaitGroup
	defer contenders.Wait()
	defer stop()
	for i := range 9 {
		etcd := etcdClient(t, c.Endpoints())
		contenders.Go(func() { x.contend(ctx, etcd, acquireFuncs[i%len(acquireFuncs)]) })
	}
	progress := func() {
		goal := x.turns.Load() + 20
		poll.Until(t, time.Minute, "more turns", func(context.Context) bool { return x.turns.Load() < goal })
	}
	for i, n := range c.Nodes {
		progress()
		c.mustRun("cluster", "split", fmt.Sprint("q/", 2+2*i))
		n.Pause()
		proctest.Pause(ctx, 2500*time.Millisecond) // long enough for elections, and for retries on other nodes
		n.Resume()
		progress()
		c.Kill(n, "each node in turn")
		progress()
		c.Restart(n)
		c.Healthy(3)
	}
	t.Logf("the lock was held %d times", x.turns.Load())
}

func TestLockServiceAndEtcdctlExcludeEachOther(t *testing.T) {
	t.Parallel()
	program, c := peerProgram(t, "etcdctl"), start(t, 1)
	etcd, ctx := etcdClient(t, c.Endpoints()), poll.Context(t, time.Minute)
	locks := lockpb.NewLockClient(etcd.ActiveConnection())
	awaitKeys := func(want int64) {
		t.Helper()
		poll.True(t, fmt.Sprint(want, " keys"), func() bool {
			r, err := etcd.Get(ctx, "q/", clientv3.WithPrefix())
			return err == nil && r.Count == want
		})
	}
	held := retried(t, "the lock", func(ctx context.Context) (*lockpb.LockResponse, error) {
		return locks.Lock(ctx, &lockpb.LockRequest{Name: []byte("q")})
	})
	// The command that etcdctl runs under the lock reads a key, and then changes it.
	ctl := fmt.Sprintf("'%s' --endpoints %s", program, c.Endpoints())
	command := exec.CommandContext(ctx, program, "--endpoints", c.Endpoints(), "lock", "q", "--",
		"sh", "-c", ctl+" get owner --print-value-only && "+ctl+" put owner etcdctl")
	var out strings.Builder
	command.Stdout = &out
	if err := command.Start(); err != nil {
		t.Fatal(err)
	}
	awaitKeys(2)
	seenByLast := make(chan string, 1)
	go func() {
		_, lockErr := locks.Lock(ctx, &lockpb.LockRequest{Name: []byte("q")})
		r, err := etcd.Get(ctx, "owner")
		if lockErr != nil || err != nil || len(r.Kvs) == 0 {
			seenByLast <- fmt.Sprint(lockErr, err)
			return
		}
		seenByLast <- string(r.Kvs[0].Value)
	}()
	awaitKeys(3)
	if _, err := etcd.Put(ctx, "owner", "service"); err != nil {
		t.Fatal(err)
	}
	if _, err := locks.Unlock(ctx, &lockpb.UnlockRequest{Key: held.Key}); err != nil {
		t.Fatal(err)
	}
	if err := command.Wait(); err != nil || out.String() != "service\nOK\n" {
		t.Errorf("etcdctl lock: %v, %q", err, out.String())
	}
	if seen := <-seenByLast; seen != "etcdctl" {
		t.Errorf("the last holder saw %q", seen)
	}
}
