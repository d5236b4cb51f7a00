package main

import (
	"context"
	"fmt"
	"io"
	"slices"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/internal/harness/workload"
)

const (
	// restInterval is how long no replica or leader must move before placement counts as finished.
	restInterval = 8 * time.Second
	// placementTimeout limits each wait for splits or moves. The benchmark then measures the
	// cluster as it is, because poor placement is a result and not an error.
	placementTimeout = 150 * time.Second
)

// placement counts the leaders and replicas that each node has of one keyspace or topic.
type placement struct{ leaders, replicas []int }

func countPlacement(members []*almanacv1.Node, ranges []*almanacv1.RangeInfo) placement {
	p := placement{leaders: make([]int, len(members)), replicas: make([]int, len(members))}
	for i, n := range members {
		for _, r := range ranges {
			if r.GetLeader() == n.GetNodeId() {
				p.leaders[i]++
			}
			if slices.Contains(r.GetReplicas(), n.GetNodeId()) {
				p.replicas[i]++
			}
		}
	}
	return p
}

// awaitPlacement waits until rebalancing has ended in the whole cluster, and returns the placement
// of a keyspace or topic.
func (g *growth) awaitPlacement(ctx context.Context, c *growingCluster, keyspace, topic string) (placement, error) {
	g.logf("  waiting until replicas and leaders stop moving")
	if err := g.awaitRest(ctx, c); err != nil {
		return placement{}, err
	}
	members, err := c.admin.Cluster.Nodes(ctx)
	if err != nil {
		return placement{}, err
	}
	ranges, err := c.ranges(ctx, keyspace, topic)
	if err != nil {
		return placement{}, err
	}
	p := countPlacement(members, ranges)
	g.logf("  %s has the leaders %v and the replicas %v", keyspace+topic, p.leaders, p.replicas)
	return p, nil
}

// stopRebalancing prepares for loads on single ranges. They gain nothing from moves, whose traffic
// would count as theirs.
func (g *growth) stopRebalancing(ctx context.Context, c *growingCluster) error {
	if _, err := c.admin.Cluster.Set(ctx, "balance", "off"); err != nil {
		return err
	}
	return g.awaitRest(ctx, c)
}

func (g *growth) awaitRest(ctx context.Context, c *growingCluster) error {
	began := time.Now()
	lastChange := began
	var previous []*almanacv1.RangeInfo
	for time.Since(lastChange) < restInterval {
		if time.Since(began) > placementTimeout {
			g.warnf("With %d nodes, rebalancing had not ended after %s.", c.size, placementTimeout)
			return nil
		}
		ranges, err := c.ranges(ctx, "", "")
		if err != nil {
			return err
		}
		operators, err := c.admin.Cluster.Operators(ctx, true)
		busy := err != nil || len(operators) > 0
		if busy || !slices.EqualFunc(ranges, previous, placedAlike) {
			lastChange = time.Now()
		}
		previous = ranges
		pause(ctx, time.Second/2)
	}
	return nil
}

// ranges lists ranges with retries, because a request can time out during rebalancing.
func (c *growingCluster) ranges(ctx context.Context, keyspace, topic string) ([]*almanacv1.RangeInfo, error) {
	ctx, cancel := context.WithTimeout(ctx, time.Minute)
	defer cancel()
	var list []*almanacv1.RangeInfo
	err := until(ctx, func(ctx context.Context) (err error) {
		list, err = c.admin.Cluster.Ranges(ctx, keyspace, topic)
		return err
	})
	if err != nil {
		return nil, fmt.Errorf("listing ranges: %w", err)
	}
	return list, nil
}

func placedAlike(a, b *almanacv1.RangeInfo) bool {
	return a.GetLeader() == b.GetLeader() && slices.Equal(a.GetReplicas(), b.GetReplicas())
}

// awaitTopicGrowth runs a few jobs a second until the busy topic has a range for each node. Only a
// topic with continuous writes splits.
func (g *growth) awaitTopicGrowth(ctx context.Context, c *growingCluster, queue *ackedQueue) error {
	g.logf("  running jobs until the queue has %d ranges", c.size)
	trickle := workload.Load{Clients: 8, Batch: 1, Rate: 24, Duration: time.Second, Request: queue.request}
	began := time.Now()
	for {
		ranges, err := c.ranges(ctx, "", busyTopic)
		if err != nil || len(ranges) >= c.size {
			return err
		}
		if time.Since(began) > placementTimeout {
			g.warnf("With %d nodes, the queue still had %d ranges after %s.", c.size, len(ranges), placementTimeout)
			return nil
		}
		if _, err := trickle.Run(ctx, io.Discard); err != nil {
			return err
		}
	}
}

// warnf logs a sentence, and repeats it below the tables.
func (g *growth) warnf(format string, args ...any) {
	g.logf("  "+format, args...)
	g.results.warnings = append(g.results.warnings, fmt.Sprintf(format, args...))
}
