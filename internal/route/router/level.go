package router

import (
	"context"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/command"
)

// levelTimeout is how long a request waits for the cluster's feature level. A node that has just
// started learns the level from its first heartbeats.
const levelTimeout = 2 * time.Second

// levelInterval is how often a waiting request checks the level.
const levelInterval = 20 * time.Millisecond

// AwaitLevel returns an error unless the cluster has reached the given feature level.
func (r *Router) AwaitLevel(ctx context.Context, level uint32, feature string) error {
	err := r.awaitHeartbeats(ctx, func() bool { return r.store.Level() >= level })
	if err == nil && r.store.Level() < level {
		return command.NotEnabled(feature)
	}
	return err
}

// AwaitKnownLevel returns an error unless this node has learned the cluster's feature level. Until
// then, it assumes command.MinLevel.
func (r *Router) AwaitKnownLevel(ctx context.Context) error {
	return r.awaitHeartbeats(ctx, r.store.LevelKnown)
}

// awaitHeartbeats waits up to levelTimeout for a condition on the level. If that does not come to
// hold, it fails only if the level is still unknown.
func (r *Router) awaitHeartbeats(ctx context.Context, holds func() bool) error {
	for waited := time.Duration(0); !holds(); waited += levelInterval {
		switch {
		case waited < levelTimeout:
		case r.store.LevelKnown():
			return nil
		default:
			return fault.New(fault.Unavailable, "this node does not know yet whether the upgrade is finalized").
				WithRemedy("check `almanac cluster status`, and retry")
		}
		select {
		case <-ctx.Done():
			return r.timeoutError(ctx, base.SystemRange, nil)
		case <-time.After(levelInterval):
		}
	}
	return nil
}
