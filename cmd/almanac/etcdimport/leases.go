package etcdimport

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"slices"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/statemachine/lease"
)

const (
	parallelLeaseCalls = 64
	// maxRenewals limits one batch of renewals, so that it ends before a short lease does.
	maxRenewals      = 2000
	maxGrantAttempts = 20
	renewalInterval  = 200 * time.Millisecond
)

// leaseCopier grants the source's leases in the target, and keeps them alive during the import.
type leaseCopier struct {
	source, target *cluster

	ttls map[int64]int64 // of the source's leases, in seconds; constant after readLeases

	mu      sync.Mutex
	granted map[int64]*copiedLease
}

type copiedLease struct {
	ttl     int64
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

// grant ensures that the target has the given leases of the source.
func (c *leaseCopier) grant(ctx context.Context, ids ...int64) error {
	for attempt := 0; ; attempt++ {
		c.mu.Lock()
		ids = slices.DeleteFunc(ids, func(id int64) bool { return c.granted[id] != nil })
		c.mu.Unlock()
		if len(ids) == 0 {
			return nil
		}
		if attempt == maxGrantAttempts {
			return &client.Error{
				Reason: client.ReasonUnavailable, Message: fmt.Sprintf("lease %x is still being revoked", ids[0]),
			}
		}
		select {
		case <-time.After(time.Duration(attempt) * retryDelay):
		case <-ctx.Done():
			return context.Cause(ctx)
		}
		existing, err := c.grantMissing(ctx, ids)
		for batch := range slices.Chunk(existing, maxRenewals) {
			if err == nil {
				err = c.adopt(ctx, batch)
			}
		}
		if err != nil {
			return err
		}
	}
}

// grantMissing grants leases, and returns those that an earlier import may have granted.
func (c *leaseCopier) grantMissing(ctx context.Context, ids []int64) (existing []int64, err error) {
	group, ctx := errgroup.WithContext(ctx)
	group.SetLimit(parallelLeaseCalls)
	for _, id := range ids {
		group.Go(func() error {
			ttl, err := c.ttl(ctx, id)
			began := time.Now()
			if err == nil {
				request := &pb.LeaseGrantRequest{ID: id, TTL: ttl}
				_, err = call(ctx, c.target.within(ttl), c.target.leases.LeaseGrant, request)
			}
			c.mu.Lock()
			defer c.mu.Unlock()
			if errors.Is(err, rpctypes.ErrGRPCLeaseExist) {
				existing, err = append(existing, id), nil
			} else if err == nil {
				c.granted[id] = &copiedLease{ttl, began}
			}
			return err
		})
	}
	err = group.Wait()
	return existing, err
}

// ttl returns the time to live that a lease gets in the target.
func (c *leaseCopier) ttl(ctx context.Context, id int64) (ttl int64, err error) {
	if ttl = c.ttls[id]; ttl == 0 { // granted after the list was read; if it has ended too, the copy ends soon
		ttl, err = c.source.grantedTTL(ctx, id)
	}
	return max(ttl, lease.MinTTL), err
}

// adopt renews leases that the target already has. It skips those that have just ended.
func (c *leaseCopier) adopt(ctx context.Context, ids []int64) error {
	began := time.Now()
	renewed, err := call(ctx, c.target, c.renewOnce, ids)
	if err != nil {
		return err
	}
	for id, got := range renewed {
		ttl, err := c.ttl(ctx, id)
		switch {
		case err != nil:
			return err
		case got == ttl:
			c.mu.Lock()
			c.granted[id] = &copiedLease{ttl, began}
			c.mu.Unlock()
		case got != 0:
			return &client.Error{
				Reason: client.ReasonAlreadyExists, Remedy: "revoke it with `etcdctl lease revoke`",
				Message: fmt.Sprintf("lease %x already exists with a time to live of %d s instead of %d s",
					id, got, ttl),
			}
		}
	}
	return nil
}

// within returns a cluster whose calls leave an unresponsive node before a lease expires.
func (c *cluster) within(ttl int64) *cluster {
	quick := *c
	quick.attempt = min(max(time.Duration(ttl)*time.Second/4, time.Second), c.timeout/2)
	return &quick
}

func (c *leaseCopier) count() int { return len(c.granted) }

// keepAlive renews each lease after a third of its time to live. When done is closed, it renews all
// leases and returns.
func (c *leaseCopier) keepAlive(ctx context.Context, done <-chan struct{}) error {
	var finished time.Time
	for {
		due, shortest := c.takeDue(finished)
		if len(due) == 0 && !finished.IsZero() {
			return nil
		}
		ttls, err := call(ctx, c.target.within(shortest), c.renewOnce, due)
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
		if len(due) == maxRenewals || !finished.IsZero() {
			continue
		}
		select {
		case <-ctx.Done():
			return context.Cause(ctx)
		case <-done:
			finished = time.Now()
		case <-time.After(renewalInterval):
		}
	}
}

// takeDue returns the next leases to renew, and the shortest time to live of all leases. After the
// copy has finished, it also returns those that were not renewed since, with the shortest last.
func (c *leaseCopier) takeDue(finished time.Time) (due []int64, shortest int64) {
	c.mu.Lock()
	defer c.mu.Unlock()
	var last []int64
	now, shortest, complete := time.Now(), int64(lease.MaxTTL), !finished.IsZero()
	for id, l := range c.granted {
		shortest, complete = min(shortest, l.ttl), complete && !l.renewed.Before(finished)
		if now.Sub(l.renewed).Seconds() >= float64(l.ttl)/3 {
			due = append(due, id)
		} else if l.renewed.Before(finished) {
			last = append(last, id)
		}
	}
	if complete {
		return nil, shortest
	}
	byTTL := func(a, b int64) int { return cmp.Compare(c.granted[a].ttl, c.granted[b].ttl) }
	slices.SortFunc(due, byTTL)
	slices.SortFunc(last, func(a, b int64) int { return byTTL(b, a) })
	due = append(due, last...)
	due = due[:min(len(due), maxRenewals)]
	for _, id := range due {
		c.granted[id].renewed = now
	}
	return due, shortest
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
