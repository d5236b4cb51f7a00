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

// AwaitKnownLevel is for requests that work at any feature level, but guarantee more at a higher
// one. It gives a node that has just started some time to learn the level.
func (r *Router) AwaitKnownLevel(ctx context.Context) {
	for waited := time.Duration(0); !r.store.LevelKnown() && waited < levelTimeout; waited += levelInterval {
		select {
		case <-ctx.Done():
			return
		case <-time.After(levelInterval):
		}
	}
}

// AwaitLevel returns an error unless the cluster has reached the given feature level.
func (r *Router) AwaitLevel(ctx context.Context, level uint32, feature string) error {
	for waited := time.Duration(0); r.store.Level() < level; waited += levelInterval {
		switch {
		case waited < levelTimeout:
		case r.store.Level() == 0:
			return fault.New(fault.Unavailable, "this node does not know yet whether all nodes support %s", feature).
				WithRemedy("check `almanac cluster status`, and retry")
		default:
			return command.NotEnabled(level, feature)
		}
		select {
		case <-ctx.Done():
			return r.timeoutError(ctx, base.SystemRange, nil)
		case <-time.After(levelInterval):
		}
	}
	return nil
}
