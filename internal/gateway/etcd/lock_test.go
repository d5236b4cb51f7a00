package etcd

import (
	"cmp"
	"context"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/mvccpb"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	electionpb "go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	lockpb "go.etcd.io/etcd/server/v3/etcdserver/api/v3lock/v3lockpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/routertest"
)

// queueClient calls the Lock and Election services for the name "q". Its leases have the IDs 1 to 9.
type queueClient struct {
	*testing.T
	lockpb.LockClient
	electionpb.ElectionClient
	conn *grpc.ClientConn
	ctx  context.Context
}

var queueName = []byte("q")

func newQueueClient(t *testing.T, conn *grpc.ClientConn) *queueClient {
	c := &queueClient{t, lockpb.NewLockClient(conn), electionpb.NewElectionClient(conn), conn, poll.Context(t, time.Minute)}
	for id := range int64(9) {
		c.must(pb.NewLeaseClient(conn).LeaseGrant(c.ctx, &pb.LeaseGrantRequest{ID: id + 1, TTL: 600}))
	}
	return c
}

func (c *queueClient) must(_ any, err error) {
	c.Helper()
	if err != nil {
		c.Fatal(err)
	}
}

// contend is a call of Lock or Campaign.
type contend func(ctx context.Context, c *queueClient, lease int64) error

func lock(ctx context.Context, c *queueClient, lease int64) error {
	_, err := c.Lock(ctx, &lockpb.LockRequest{Name: queueName, Lease: lease})
	return err
}

func campaign(ctx context.Context, c *queueClient, lease int64) error {
	_, err := c.Campaign(ctx, &electionpb.CampaignRequest{Name: queueName, Lease: lease, Value: fmt.Append(nil, lease)})
	return err
}

func forLockAndCampaign(t *testing.T, test func(*testing.T, contend)) {
	t.Run("Lock", func(t *testing.T) { test(t, lock) })
	t.Run("Campaign", func(t *testing.T) { test(t, campaign) })
}

// waiter is a call in progress.
type waiter struct {
	done   chan error
	cancel context.CancelFunc
}

func (c *queueClient) begin(call func(context.Context) error) waiter {
	ctx, cancel := context.WithCancel(c.ctx)
	c.Cleanup(cancel)
	w := waiter{make(chan error, 1), cancel}
	go func() { w.done <- call(ctx) }()
	return w
}

// enqueue begins a call, and returns once that has written its key.
func (c *queueClient) enqueue(call contend, lease int64) waiter {
	c.Helper()
	version := c.key(lease).GetVersion()
	w := c.begin(func(ctx context.Context) error { return call(ctx, c, lease) })
	poll.True(c, "the waiter's key", func() bool { return c.key(lease).GetVersion() > version })
	return w
}

// key returns the key of a contender, or nil.
func (c *queueClient) key(lease int64) *mvccpb.KeyValue {
	c.Helper()
	r, err := pb.NewKVClient(c.conn).Range(c.ctx, &pb.RangeRequest{Key: fmt.Appendf(nil, "q/%x", lease)})
	c.must(r, err)
	if len(r.Kvs) == 0 {
		return nil
	}
	return r.Kvs[0]
}

func (c *queueClient) unlock(lease int64) {
	c.Helper()
	c.must(c.Unlock(c.ctx, &lockpb.UnlockRequest{Key: fmt.Appendf(nil, "q/%x", lease)}))
}

func (c *queueClient) revoke(lease int64) {
	c.Helper()
	c.must(pb.NewLeaseClient(c.conn).LeaseRevoke(c.ctx, &pb.LeaseRevokeRequest{ID: lease}))
}

// wantError returns a function that checks the text of a call's error.
func (c *queueClient) wantError(text string) func(any, error) {
	return func(_ any, err error) {
		c.Helper()
		if status.Convert(err).Message() != text {
			c.Errorf("got %v, want %q", err, text)
		}
	}
}

func TestLockRespondsAsEtcdDoes(t *testing.T) {
	onBoth(t, func(t *testing.T, conn *grpc.ClientConn) {
		c := newQueueClient(t, conn)
		c.wantError("etcdserver: requested lease not found")(nil, lock(c.ctx, c, 77))
		c.wantError("etcdserver: key is not provided")(c.Unlock(c.ctx, &lockpb.UnlockRequest{}))
		c.unlock(1) // a lock that is not held

		first, err := c.Lock(c.ctx, &lockpb.LockRequest{Name: queueName, Lease: 1})
		c.must(first, err)
		created := c.key(1).GetCreateRevision()
		if string(first.Key) != "q/1" || c.key(1).GetLease() != 1 || first.Header.Revision < created {
			t.Errorf("got %v for the key %v", first, c.key(1))
		}
		c.must(nil, lock(c.ctx, c, 1))
		if c.key(1).GetCreateRevision() != created {
			t.Error("the holder's second call has replaced its key")
		}

		expired := c.enqueue(lock, 2)
		next := c.enqueue(lock, 3)
		c.revoke(2)
		c.revoke(1)
		err = <-expired.done
		c.wantError("mutex: session is expired")(nil, err)
		if status.Code(err) != codes.Unknown {
			t.Errorf("the code is %v", status.Code(err))
		}
		c.must(nil, <-next.done)

		unnamed, err := c.Lock(c.ctx, &lockpb.LockRequest{})
		c.must(unnamed, err)
		var lease int64
		c.must(fmt.Sscanf(string(unnamed.Key), "/%x", &lease))
		info, err := pb.NewLeaseClient(conn).LeaseTimeToLive(c.ctx, &pb.LeaseTimeToLiveRequest{ID: lease})
		if err != nil || info.GrantedTTL != 60 {
			t.Errorf("the lease of a call without one: %v, %v", info, err)
		}
	})
}

// The queue lies in several ranges, and its order differs from that of the keys.
func TestServicesAndConcurrencyShareOneQueue(t *testing.T) {
	r, _ := newClusterRig(t, "q/3", "q/6")
	c := newQueueClient(t, r.conn)
	session := func(ctx context.Context, lease int64) *concurrency.Session {
		s, err := concurrency.NewSession(r.cli, concurrency.WithContext(ctx), concurrency.WithLease(clientv3.LeaseID(lease)))
		if err != nil {
			t.Error(err)
		}
		return s
	}
	calls := []contend{
		lock,
		func(ctx context.Context, _ *queueClient, lease int64) error {
			return concurrency.NewMutex(session(ctx, lease), "q").Lock(ctx)
		},
		campaign,
		func(ctx context.Context, _ *queueClient, lease int64) error {
			return concurrency.NewElection(session(ctx, lease), "q").Campaign(ctx, "")
		},
	}
	leases := []int64{9, 2, 7, 4, 1, 8, 3, 6, 5}
	served := make(chan int64, len(leases))
	for i, lease := range leases {
		c.enqueue(func(ctx context.Context, c *queueClient, lease int64) error {
			if err := calls[i%len(calls)](ctx, c, lease); err != nil {
				t.Error(err)
			}
			served <- lease
			return nil
		}, lease)
	}
	for _, want := range leases {
		got := <-served
		c.key(want) // gives another waiter time to return too
		if got != want || len(served) > 0 {
			t.Fatalf("the lease %d and %d others are served, want only %d", got, len(served), want)
		}
		c.unlock(want)
	}
}

// In etcd, both calls keep waiting for the holder, and Campaign then succeeds without a key.
func TestWaitEndsWithItsLease(t *testing.T) {
	forLockAndCampaign(t, func(t *testing.T, call contend) {
		r, _ := newClusterRig(t)
		c := newQueueClient(t, r.conn)
		c.must(nil, call(c.ctx, c, 1))
		w := c.enqueue(call, 2)
		c.revoke(2)
		c.wantError("mutex: session is expired")(nil, <-w.done)
	})
}

func TestCancelledWaitLeavesNoKey(t *testing.T) {
	forLockAndCampaign(t, func(t *testing.T, call contend) {
		onBoth(t, func(t *testing.T, conn *grpc.ClientConn) {
			c := newQueueClient(t, conn)
			c.must(nil, call(c.ctx, c, 1))
			cancelled := c.enqueue(call, 2)
			last := c.enqueue(call, 3)
			cancelled.cancel()
			poll.True(t, "the withdrawal", func() bool { return c.key(2) == nil })
			if c.key(3) == nil || len(last.done) > 0 {
				t.Fatal("the last waiter has stopped waiting")
			}
			c.unlock(1)
			c.must(nil, <-last.done)
		})
	})
}

// hookedKeys lets a test delay the reads and writes of a real cluster, or make them fail.
type hookedKeys struct {
	Keys
	beforeRead, beforePut, afterPut, beforeWithdrawal atomic.Pointer[func(context.Context) error]
	withdrawals                                       atomic.Int64 // the number that have finished
}

func setHook(hook *atomic.Pointer[func(context.Context) error], f func(context.Context) error) {
	hook.Store(&f)
}

// runHook runs a hook once, if it is set.
func runHook(ctx context.Context, hook *atomic.Pointer[func(context.Context) error]) error {
	if f := hook.Swap(nil); f != nil {
		return (*f)(ctx)
	}
	return nil
}

func (k *hookedKeys) Range(
	ctx context.Context, reads []mvcc.Op, at base.Timestamp, local bool,
) ([]mvcc.RangeResult, base.Timestamp, error) {
	if reads[len(reads)-1].Range.Sort == mvcc.SortCreate {
		if err := runHook(ctx, &k.beforeRead); err != nil {
			return nil, 0, err
		}
	}
	return k.Keys.Range(ctx, reads, at, local)
}

func (k *hookedKeys) Txn(ctx context.Context, by base.RequestAttempt, txn *mvcc.Txn) (*mvcc.TxnResult, base.Timestamp, error) {
	if txn.Then[0].Kind == mvcc.OpPut {
		if err := runHook(ctx, &k.beforePut); err != nil {
			return nil, 0, err
		}
		result, revision, err := k.Keys.Txn(ctx, by, txn)
		return result, revision, cmp.Or(err, runHook(ctx, &k.afterPut))
	}
	if len(txn.Compares) == 0 { // Unlock
		return k.Keys.Txn(ctx, by, txn)
	}
	if err := runHook(ctx, &k.beforeWithdrawal); err != nil {
		return nil, 0, err
	}
	defer k.withdrawals.Add(1)
	return k.Keys.Txn(context.WithoutCancel(ctx), by, txn) // as if it were already on its way
}

func newHookedClient(t *testing.T) (*queueClient, *hookedKeys) {
	cluster := routertest.New(t, "q/2")
	keys := &hookedKeys{Keys: cluster.Txns[1].Keys()}
	r := newRigOn(t, keys, Options{Watches: cluster.Watches[1], Leases: cluster.Leases[1]})
	return newQueueClient(t, r.conn), keys
}

func TestCallThatIsCancelledDuringItsWriteLeavesNoKey(t *testing.T) {
	c, keys := newHookedClient(t)
	c.must(nil, lock(c.ctx, c, 1))
	resume := make(chan struct{})
	setHook(&keys.afterPut, func(ctx context.Context) error {
		<-resume
		return ctx.Err()
	})
	w := c.enqueue(lock, 2)
	w.cancel()
	<-w.done
	c.key(2) // follows the cancellation on the connection
	close(resume)
	poll.True(t, "the withdrawal", func() bool { return c.key(2) == nil })
}

func TestWriteWithUnknownOutcomeIsWithdrawn(t *testing.T) {
	c, keys := newHookedClient(t)
	unknown := func(context.Context) error { return fault.New(fault.UnknownOutcome, "the quorum is lost") }
	timedOut := c.wantError("etcdserver: request timed out, possibly due to previous leader failure")
	setHook(&keys.afterPut, unknown)
	timedOut(nil, lock(c.ctx, c, 1))
	if c.key(1) != nil {
		t.Error("the key of a write that has committed remains")
	}

	c.must(nil, lock(c.ctx, c, 1))
	setHook(&keys.beforePut, unknown)
	timedOut(nil, lock(c.ctx, c, 1))
	if c.key(1) == nil {
		t.Error("a write that has not committed has released the lock of another call")
	}
}

// The node is paused, or waits for a leader, while the client gives up and retries elsewhere.
func TestAbandonedCallDoesNotOverwriteItsRetry(t *testing.T) {
	c, keys := newHookedClient(t)
	resume := make(chan struct{})
	setHook(&keys.beforePut, func(context.Context) error {
		<-resume
		return nil
	})
	abandoned := c.begin(func(ctx context.Context) error { return campaign(ctx, c, 1) })
	poll.True(t, "the start of the write", func() bool { return keys.beforePut.Load() == nil })
	abandoned.cancel()
	<-abandoned.done
	won, err := c.Campaign(c.ctx, &electionpb.CampaignRequest{Name: queueName, Lease: 1, Value: []byte("retry")})
	c.must(won, err)
	setHook(&keys.afterPut, func(context.Context) error { return nil })
	close(resume)
	poll.True(t, "the end of the write", func() bool { return keys.afterPut.Load() == nil })
	c.must(c.Leader(c.ctx, &electionpb.LeaderRequest{Name: queueName})) // leaves time for a second write
	if kv := c.key(1); kv.GetModRevision() != won.Leader.Rev {
		t.Errorf("the leader's key is now %v", kv)
	}
}

func TestWaitOutlastsFailover(t *testing.T) {
	c, keys := newHookedClient(t)
	setHook(&keys.beforeRead, func(context.Context) error { return fault.New(fault.Unavailable, "no leader") })
	c.must(nil, lock(c.ctx, c, 1))
}

func TestWithdrawalOutlastsItsCallAndAnyOutage(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		c, keys := newHookedClient(t)
		c.must(nil, lock(c.ctx, c, 1))
		var outage func(context.Context) error
		end := time.Now().Add(40 * time.Second)
		outage = func(context.Context) error {
			if time.Now().Before(end) {
				setHook(&keys.beforeWithdrawal, outage)
			}
			return fault.New(fault.Unavailable, "no leader")
		}
		setHook(&keys.beforeWithdrawal, outage)
		setHook(&keys.beforeRead, func(context.Context) error { return fault.New(fault.Internal, "injected") })
		c.wantError("injected")(nil, lock(c.ctx, c, 2))
		if !time.Now().Before(end) {
			t.Error("the call has waited for the end of the outage")
		}
		poll.Until(t, time.Minute, "the withdrawal", func(context.Context) int64 { return 1 - keys.withdrawals.Load() })
		if c.key(2) != nil {
			t.Error("the key remains")
		}
	})
}

// A client gives up on a node that is cut off, and gets the lock through another one.
func TestLateWithdrawalKeepsTheKeyOfARetry(t *testing.T) {
	c, keys := newHookedClient(t)
	c.must(nil, lock(c.ctx, c, 1))
	healed := make(chan struct{})
	heal := sync.OnceFunc(func() { close(healed) })
	defer heal()
	setHook(&keys.beforeWithdrawal, func(context.Context) error {
		<-healed
		return nil
	})
	abandoned := c.enqueue(lock, 2)
	c.enqueue(lock, 3)
	abandoned.cancel()
	poll.True(t, "the start of the withdrawal", func() bool { return keys.beforeWithdrawal.Load() == nil })
	retry := c.enqueue(lock, 2)
	c.unlock(1)
	c.must(nil, <-retry.done) // it has kept its place ahead of the lease 3
	heal()
	poll.True(t, "the withdrawal", func() bool { return keys.withdrawals.Load() == 1 })
	if c.key(2) == nil {
		t.Error("the abandoned call has released the lock")
	}
}

func TestRepeatedCallWithdrawsOnlyWhileItWaits(t *testing.T) {
	c, keys := newHookedClient(t)
	c.must(nil, lock(c.ctx, c, 1))
	setHook(&keys.beforeRead, func(context.Context) error { return fault.New(fault.Internal, "injected") })
	c.wantError("injected")(nil, lock(c.ctx, c, 1))
	if c.key(1) == nil {
		t.Error("the holder's failed second call has released the lock")
	}

	earlier := c.enqueue(lock, 2)
	c.enqueue(lock, 2).cancel()
	c.wantError("mutex: session is expired")(nil, <-earlier.done)
	if c.key(2) != nil {
		t.Error("the waiter's cancelled second call has left its key")
	}
}

func TestQueueRejectsOversizedName(t *testing.T) {
	r, _ := newClusterRig(t)
	c := newQueueClient(t, r.conn)
	tooLarge := c.wantError("etcdserver: request is too large")
	for _, size := range []int{MaxKeyBytes - 1, 1 << 20} {
		tooLarge(c.Lock(c.ctx, &lockpb.LockRequest{Name: []byte(strings.Repeat("x", size)), Lease: 1}))
	}
	stream, err := c.Observe(c.ctx, &electionpb.LeaderRequest{Name: make([]byte, 1<<20)})
	c.must(stream, err)
	tooLarge(stream.Recv())
}
