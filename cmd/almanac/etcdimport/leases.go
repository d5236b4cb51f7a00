package etcdimport

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/statemachine/lease"
)

const (
	parallelLeaseCalls = 32
	renewalInterval    = 200 * time.Millisecond
)

// leaseCopier grants the source's leases in the target, and keeps them alive during the import.
type leaseCopier struct {
	source, target *cluster

	mu      sync.Mutex
	ttls    map[int64]int64 // of the source's leases, in seconds
	granted map[int64]*copiedLease
}

type copiedLease struct {
	ttl     time.Duration
	created bool // the target did not have the lease yet
	renewed time.Time
}

func readLeases(ctx context.Context, source, target *cluster) (*leaseCopier, error) {
	c := &leaseCopier{source: source, target: target, ttls: map[int64]int64{}, granted: map[int64]*copiedLease{}}
	list, err := call(ctx, source, source.leases.LeaseLeases, &pb.LeaseLeasesRequest{})
	if err != nil {
		return nil, err
	}
	group, ctx := errgroup.WithContext(ctx)
	group.SetLimit(parallelLeaseCalls)
	for _, l := range list.Leases {
		group.Go(func() error {
			ttl, err := source.grantedTTL(ctx, l.ID)
			c.mu.Lock()
			defer c.mu.Unlock()
			if ttl > 0 {
				c.ttls[l.ID] = ttl
			}
			return err
		})
	}
	return c, group.Wait()
}

// grantedTTL returns the full time to live of a lease, or 0 if the lease does not exist.
func (c *cluster) grantedTTL(ctx context.Context, id int64) (int64, error) {
	r, err := call(ctx, c, c.leases.LeaseTimeToLive, &pb.LeaseTimeToLiveRequest{ID: id})
	return r.GetGrantedTTL(), err
}

// grant ensures that the target has a lease of the source.
func (c *leaseCopier) grant(ctx context.Context, id int64) (l *copiedLease, err error) {
	c.mu.Lock()
	l, ttl := c.granted[id], c.ttls[id]
	c.mu.Unlock()
	if l != nil {
		return l, nil
	}
	if ttl == 0 { // granted after the list was read; if it has ended too, the copy ends soon
		if ttl, err = c.source.grantedTTL(ctx, id); err != nil {
			return nil, err
		}
	}
	ttl = max(ttl, lease.MinTTL)
	l = &copiedLease{ttl: time.Duration(ttl) * time.Second, renewed: time.Now()}
	l.created, err = call(ctx, c.target, c.grantOrRenew, &pb.LeaseGrantRequest{ID: id, TTL: ttl})
	if err != nil {
		return nil, err
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	c.granted[id] = l
	return l, nil
}

// grantOrRenew reports whether it has created the lease. An earlier import may have done that.
func (c *leaseCopier) grantOrRenew(ctx context.Context, r *pb.LeaseGrantRequest, _ ...grpc.CallOption) (bool, error) {
	_, err := c.target.leases.LeaseGrant(ctx, r)
	if !errors.Is(err, rpctypes.ErrGRPCLeaseExist) {
		return true, err
	}
	ttls, err := c.renewOnce(ctx, []int64{r.ID})
	switch {
	case err != nil:
	case ttls[r.ID] == 0:
		err = status.Errorf(codes.Unavailable, "lease %x is still being revoked", r.ID)
	case ttls[r.ID] != r.TTL:
		err = status.Errorf(codes.AlreadyExists,
			"lease %x already exists with a time to live of %d s instead of %d s; revoke it with etcdctl",
			r.ID, ttls[r.ID], r.TTL)
	}
	return false, err
}

// grantAll also grants the leases that have no keys.
func (c *leaseCopier) grantAll(ctx context.Context) error {
	group, ctx := errgroup.WithContext(ctx)
	group.SetLimit(parallelLeaseCalls)
	for id := range c.ttls {
		group.Go(func() error {
			_, err := c.grant(ctx, id)
			return err
		})
	}
	return group.Wait()
}

func (c *leaseCopier) count() int { return len(c.granted) }

// keepAlive renews each lease after a third of its time to live. When done is closed, it renews all
// leases and returns.
func (c *leaseCopier) keepAlive(ctx context.Context, done <-chan struct{}) error {
	for last := false; !last; {
		select {
		case <-ctx.Done():
			return context.Cause(ctx)
		case <-done:
			last = true
		case <-time.After(renewalInterval):
		}
		var due []int64
		now := time.Now()
		c.mu.Lock()
		for id, l := range c.granted {
			if last || now.Sub(l.renewed) >= l.ttl/3 {
				due, l.renewed = append(due, id), now
			}
		}
		c.mu.Unlock()
		ttls, err := call(ctx, c.target, c.renewOnce, due)
		if err != nil {
			return err
		}
		for id, ttl := range ttls {
			if ttl == 0 {
				return &client.Error{
					Reason: client.ReasonNotFound, Message: fmt.Sprintf("lease %x has expired during the import", id),
				}
			}
		}
	}
	return nil
}

// renewOnce renews leases in the target, and returns their times to live, or 0 if they have ended.
func (c *leaseCopier) renewOnce(ctx context.Context, ids []int64, _ ...grpc.CallOption) (map[int64]int64, error) {
	if len(ids) == 0 {
		return nil, nil
	}
	// This call moves the connection to another node if necessary, which a stream does not.
	if _, err := c.target.leases.LeaseTimeToLive(ctx, &pb.LeaseTimeToLiveRequest{ID: ids[0]}); err != nil {
		return nil, err
	}
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	stream, err := c.target.leases.LeaseKeepAlive(ctx)
	if err != nil {
		return nil, err
	}
	go func() {
		for _, id := range ids {
			if stream.Send(&pb.LeaseKeepAliveRequest{ID: id}) != nil {
				return // Recv reports the error
			}
		}
	}()
	ttls := make(map[int64]int64, len(ids))
	for range ids {
		r, err := stream.Recv()
		if err != nil {
			return nil, err
		}
		ttls[r.ID] = r.TTL
	}
	return ttls, nil
}
