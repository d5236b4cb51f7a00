package etcd

import (
	"context"
	"fmt"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	clientv3 "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
	"google.golang.org/grpc"
)

func TestLeaseRespondsToBadInputAsEtcdDoes(t *testing.T) {
	onBoth(t, func(t *testing.T, conn *grpc.ClientConn) {
		ctx, leases := t.Context(), pb.NewLeaseClient(conn)
		want := func(name string, want error) func(any, error) {
			return func(_ any, err error) {
				t.Helper()
				if rpctypes.Error(err) != want {
					t.Errorf("%s: got %v, want %v", name, err, want)
				}
			}
		}
		want("grant", nil)(leases.LeaseGrant(ctx, &pb.LeaseGrantRequest{ID: -5, TTL: 9_000_000_000}))
		want("duplicate ID", rpctypes.ErrLeaseExist)(leases.LeaseGrant(ctx, &pb.LeaseGrantRequest{ID: -5, TTL: 60}))
		want("excessive TTL", rpctypes.ErrLeaseTTLTooLarge)(leases.LeaseGrant(ctx, &pb.LeaseGrantRequest{TTL: 9_000_000_001}))
		if r, err := leases.LeaseGrant(ctx, &pb.LeaseGrantRequest{TTL: -1}); err != nil || r.TTL != 2 || r.ID <= 0 {
			t.Errorf("a negative TTL: got %v, %v", r, err)
		}
		if r, err := leases.LeaseTimeToLive(ctx, &pb.LeaseTimeToLiveRequest{ID: -5}); err != nil || r.TTL < 8_999_999_000 {
			t.Errorf("the longest TTL: got %v, %v", r, err)
		}
		want("revoke", nil)(leases.LeaseRevoke(ctx, &pb.LeaseRevokeRequest{ID: -5}))
		want("revoke again", rpctypes.ErrLeaseNotFound)(leases.LeaseRevoke(ctx, &pb.LeaseRevokeRequest{ID: -5}))
		for _, key := range []string{"a", "z"} { // in the lease's range, and in another
			want("put", rpctypes.ErrLeaseNotFound)(pb.NewKVClient(conn).Put(ctx, &pb.PutRequest{Key: []byte(key), Lease: -5}))
		}
		if r, err := leases.LeaseTimeToLive(ctx, &pb.LeaseTimeToLiveRequest{ID: -5}); err != nil || r.TTL != -1 {
			t.Errorf("the TTL of an ended lease: got %v, %v", r, err)
		}
		stream, err := leases.LeaseKeepAlive(ctx)
		if err != nil {
			t.Fatal(err)
		}
		want("send", nil)(nil, stream.Send(&pb.LeaseKeepAliveRequest{ID: -5}))
		want("half-close", nil)(nil, stream.CloseSend())
		if r, err := stream.Recv(); err != nil || r.ID != -5 || r.TTL != 0 {
			t.Errorf("renewing an ended lease: got %v, %v", r, err)
		}
		want("defragment", nil)(pb.NewMaintenanceClient(conn).Defragment(ctx, &pb.DefragmentRequest{}))
	})
}

func TestKeysEndWithTheirLeaseUnlessItIsKeptAlive(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		r, _ := newClusterRig(t, "m")
		ctx, stopRenewing := context.WithCancel(t.Context())
		granted, err := r.cli.Grant(ctx, 3)
		if err != nil {
			t.Fatal(err)
		}
		for _, key := range []string{"a", "z"} {
			if _, err := r.cli.Put(ctx, key, "", clientv3.WithLease(granted.ID)); err != nil {
				t.Fatal(err)
			}
		}
		if _, err := r.cli.KeepAlive(ctx, granted.ID); err != nil {
			t.Fatal(err)
		}
		time.Sleep(10 * time.Second)
		stopRenewing()
		events := openWatch(r.ctx(), t, r.conn) // a watch of clientv3 would keep the fake clock from advancing
		events.create(&pb.WatchCreateRequest{RangeEnd: []byte{0}})
		if _, err := r.cli.KeepAliveOnce(r.ctx(), granted.ID); err != nil {
			t.Fatal(err)
		}
		renewed := time.Now()
		got := events.recv()
		const lifetime = 3*time.Second + 1250*time.Millisecond // the TTL and its margin
		if lived := time.Since(renewed); len(got.Events) != 2 || lived < lifetime || lived > lifetime+200*time.Millisecond {
			t.Errorf("got %v, %v after the last renewal", got.Events, lived)
		}
	})
}

func TestMutexAndElectionWorkOverRanges(t *testing.T) {
	r, _ := newClusterRig(t, "\x20", "\x40", "lock/4", "\x70")
	var holders sync.WaitGroup
	for i := range 4 {
		holders.Go(func() {
			session, err := concurrency.NewSession(r.cli)
			if err != nil {
				t.Error(err)
				return
			}
			defer session.Close()
			m := concurrency.NewMutex(session, "lock")
			for range 5 {
				if err := m.Lock(t.Context()); err != nil {
					t.Error(err)
					return
				}
				old, err := r.cli.Get(t.Context(), "counter") // not atomic, so the lock must protect it
				if value := ""; err == nil {
					if len(old.Kvs) > 0 {
						value = string(old.Kvs[0].Value)
					}
					_, err = r.cli.Put(t.Context(), "counter", value+"x")
				}
				if err != nil || m.Unlock(t.Context()) != nil {
					t.Error(err)
				}
			}
			// Closing the session ends its leadership, so each candidate wins in turn.
			if err := concurrency.NewElection(session, "leader").Campaign(t.Context(), fmt.Sprint(i)); err != nil {
				t.Error(err)
			}
		})
	}
	holders.Wait()
	if all := r.get("", clientv3.WithPrefix()).Kvs; len(all) != 1 || len(all[0].Value) != 20 {
		t.Errorf("the keys are %v", all)
	}
}
