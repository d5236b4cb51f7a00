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

// AwaitLevel returns an error unless the cluster has reached the given feature level.
func (r *Router) AwaitLevel(ctx context.Context, level uint32, feature string) error {
	const interval = 20 * time.Millisecond
	for waited := time.Duration(0); r.store.Level() < level; waited += interval {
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
			return timeoutError(ctx, base.SystemRange, nil)
		case <-time.After(interval):
		}
	}
	return nil
}
