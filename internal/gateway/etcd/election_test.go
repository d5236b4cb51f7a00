package etcd

import (
	"context"
	"testing"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	electionpb "go.etcd.io/etcd/server/v3/etcdserver/api/v3election/v3electionpb"
	"google.golang.org/grpc"

	"github.com/almanacdb/almanac/internal/core/fault"
)

// observe returns a function that checks the next values that an observer receives.
func (c *queueClient) observe() func(values ...string) {
	stream, err := c.Observe(c.ctx, &electionpb.LeaderRequest{Name: queueName})
	c.must(stream, err)
	return func(values ...string) {
		c.Helper()
		for _, want := range values {
			if r, err := stream.Recv(); err != nil || string(r.Kv.Value) != want || r.Header.Revision < r.Kv.ModRevision {
				c.Fatalf("observed %v, %v; want the value %s", r, err, want)
			}
		}
	}
}

func (c *queueClient) proclaim(leader *electionpb.LeaderKey, value string) (any, error) {
	return c.Proclaim(c.ctx, &electionpb.ProclaimRequest{Leader: leader, Value: []byte(value)})
}

func TestElectionRespondsAsEtcdDoes(t *testing.T) {
	onBoth(t, func(t *testing.T, conn *grpc.ClientConn) {
		c := newQueueClient(t, conn)
		leaderRequest := &electionpb.LeaderRequest{Name: queueName}
		c.wantError("election: no leader")(c.Leader(c.ctx, leaderRequest))
		c.wantError("etcdserver: requested lease not found")(nil, campaign(c.ctx, c, 77))
		c.wantError(`"leader" field must be provided`)(c.proclaim(nil, ""))
		c.wantError(`"leader" field must be provided`)(c.Resign(c.ctx, &electionpb.ResignRequest{}))
		c.wantError("etcdserver: key is not provided")(c.proclaim(&electionpb.LeaderKey{Lease: 1}, ""))

		observed := c.observe()
		won, err := c.Campaign(c.ctx, &electionpb.CampaignRequest{Name: queueName, Lease: 1, Value: []byte("a")})
		c.must(won, err)
		leader := won.Leader
		if string(leader.Name) != "q" || string(leader.Key) != "q/1" || leader.Lease != 1 ||
			leader.Rev != c.key(1).GetCreateRevision() || won.Header.Revision != leader.Rev {
			t.Errorf("got %v for the key %v", won, c.key(1))
		}
		observed("a")
		second := c.enqueue(campaign, 2)
		c.must(c.proclaim(leader, "b"))
		c.must(c.proclaim(leader, "c"))
		c.must(nil, campaign(c.ctx, c, 1)) // the leader's second campaign proclaims its value
		if r, err := c.Leader(c.ctx, leaderRequest); err != nil || string(r.Kv.Key) != "q/1" || string(r.Kv.Value) != "1" {
			t.Errorf("the leader is %v, %v", r, err)
		}

		stale := &electionpb.LeaderKey{Name: leader.Name, Key: leader.Key, Lease: 1, Rev: leader.Rev + 1}
		c.wantError("election: not leader")(c.proclaim(stale, "stale"))
		c.must(c.Resign(c.ctx, &electionpb.ResignRequest{Leader: stale}))
		if c.key(1) == nil || len(second.done) > 0 {
			t.Fatal("a stale leader key has ended the leadership")
		}
		c.must(c.Resign(c.ctx, &electionpb.ResignRequest{Leader: leader}))
		c.must(nil, <-second.done)
		c.wantError("election: not leader")(c.proclaim(leader, "late"))
		observed("b", "c", "1", "2")
		c.revoke(2)
		c.must(nil, campaign(c.ctx, c, 3))
		observed("3")
	})
}

// This is one reason why the services do not run etcd's own implementation.
func TestEtcdElectsACandidateWhoseLeaseHasEnded(t *testing.T) {
	c := newQueueClient(t, startEtcd(t))
	c.must(nil, campaign(c.ctx, c, 1))
	expired := c.enqueue(campaign, 2)
	next := c.enqueue(campaign, 3)
	c.revoke(2)
	c.revoke(1)
	c.must(nil, <-expired.done)
	c.must(nil, <-next.done)
}

func TestProclaimWithoutLeaseKeepsTheLease(t *testing.T) {
	r, _ := newClusterRig(t)
	c := newQueueClient(t, r.conn)
	c.must(nil, campaign(c.ctx, c, 1))
	c.must(c.proclaim(&electionpb.LeaderKey{Key: []byte("q/1"), Rev: c.key(1).CreateRevision}, "new"))
	if kv := c.key(1); string(kv.Value) != "new" || kv.Lease != 1 {
		t.Errorf("the leader's key is %v", kv)
	}
}

func TestObserveOutlastsFailoverAndCompaction(t *testing.T) {
	c, keys := newHookedClient(t)
	c.must(nil, campaign(c.ctx, c, 1))
	setHook(&keys.beforeRead, func(context.Context) error { return fault.New(fault.Unavailable, "no leader") })
	observed := c.observe()
	observed("1")
	compacted := make(chan struct{})
	setHook(&keys.beforeRead, func(context.Context) error {
		<-compacted
		return nil
	})
	leader := &electionpb.LeaderKey{Key: []byte("q/1"), Rev: c.key(1).CreateRevision, Lease: 1}
	c.must(c.proclaim(leader, "compacted"))
	c.must(c.proclaim(leader, "latest"))
	c.must(pb.NewKVClient(c.conn).Compact(c.ctx, &pb.CompactionRequest{Revision: c.key(1).ModRevision}))
	close(compacted)
	observed("latest")
}
