package events

import (
	"context"
	"time"

	"github.com/almanacdb/almanac/internal/statemachine/catalogue"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
)

// Only the workers of a queue hold the IDs of its jobs. Partitions do not know the names of groups,
// so that group's policy has the flag HoldsIDs.

const (
	workersGroup = "workers"
	// markTimeout bounds how long an unavailable range can delay a worker that joins.
	markTimeout = time.Second
)

// prepareHolders reports whether a new group needs the flag. For any other group, it marks the
// topic's workers, because they may not join again for a long time.
func (g *Gateway) prepareHolders(ctx context.Context, t *catalogue.Topic, name string) (holdsIDs bool) {
	if g.store.Level() < timeline.KeyedIDLevel {
		return false
	}
	if name == workersGroup {
		return true
	}
	workers, err := g.group(ctx, t, workersGroup)
	if err == nil {
		g.markWorkers(ctx, t, workers)
	}
	return false
}

// markWorkers adds the flag to workers from before KeyedIDLevel. Unlike other changes, this one
// reaches the catalogue last, so a failure leaves the group usable, and the next member repeats it.
func (g *Gateway) markWorkers(ctx context.Context, t *catalogue.Topic, group catalogue.Group) catalogue.Group {
	if group.Name != workersGroup || group.Policy.HoldsIDs || g.store.Level() < timeline.KeyedIDLevel {
		return group
	}
	ctx, cancel := context.WithTimeout(ctx, markTimeout)
	defer cancel()
	marked := group
	marked.Policy.HoldsIDs = true
	marked.Ready = false
	marked, err := g.complete(ctx, t, marked)
	if err != nil {
		return group
	}
	return marked
}
