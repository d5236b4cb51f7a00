package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"path/filepath"
	"time"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/harness/workload"
)

const (
	// backlogReaders is the number of clients that read from a backlog.
	backlogReaders = 8
	// reclaimWait is how long the nodes get to free the disk space of a deleted backlog.
	reclaimWait = 30 * time.Second
)

// backlogCosts measures what a storage engine could trade for faster scheduling: reads, snapshots
// and the reclaiming of disk space. Use it with -against after a change of the engine's settings.
func (p *plan) backlogCosts() {
	ph := phase{name: "backlog costs", alternate: true}
	m := ph.add(measure{system: almanac, name: "backlog costs", run: measureBacklogCosts})
	for _, r := range []struct {
		figure, title string
		unit          unit
	}{
		{"scheduled", "schedule events with IDs over 24 h", perSecond},
		{"get beside", "get an event by its ID while the backlog grows, p50", seconds},
		{"settled", "time from the first event until compactions have caught up", seconds},
		{"get", "get an event by its ID afterwards", perSecond},
		{"list", "list 100 events from a random due time", perSecond},
		{"drain", "move all replicas of a node to a new node", seconds},
		{"stored", "state store of the largest node", memory},
		{"left", fmt.Sprintf("the same, %v after the topic was deleted", reclaimWait), memory},
	} {
		p.row("backlog-costs", r.title, r.unit, m.as(r.figure), ref{}, noTarget)
	}
	p.phases = append(p.phases, ph)
}

func measureBacklogCosts(ctx context.Context, b *bench, c *cluster) (figures, error) {
	events, done, err := c.topic(ctx, "backlog", client.TopicOptions{})
	if err != nil {
		return nil, err
	}
	defer done()
	events.IDs = true
	a, start := events.Subscriber, time.Now()
	from := start.Add(time.Hour)
	scattered := events.Publish(workload.ScatteredTimes(from, backlogOver))
	first, err := fill(ctx, scattered, b.backlog*9/10, b.backlogTime)
	if err != nil {
		return nil, err
	}
	get := func(ctx context.Context, random *rand.Rand, _ int) (int, error) {
		id := workload.MessageID(random.Int64N(first.Ops))
		_, _, err := a.Events.Get(ctx, events.Topic, client.EventRef{MessageID: id})
		return 1, err
	}
	list := func(ctx context.Context, random *rand.Rand, _ int) (int, error) {
		filter := client.EventFilter{From: from.Add(time.Duration(random.Int64N(int64(backlogOver))))}
		for _, err := range a.Events.List(ctx, events.Topic, filter, 100) {
			if err != nil {
				return 0, err
			}
		}
		return 1, nil
	}

	// Reads pass through the most files while compactions lag behind the writes.
	filled := make(chan error, 1)
	go func() {
		_, err := fill(ctx, scattered, b.backlog/10, b.backlogTime)
		filled <- err
	}()
	beside, err := b.drive(ctx, c, readers(get))
	if err := errors.Join(err, <-filled); err != nil {
		return nil, err
	}
	if err := c.awaitIdle(ctx); err != nil {
		return nil, err
	}
	f := figures{"scheduled": first.PerSecond(), "get beside": beside["p50"], "settled": time.Since(start).Seconds()}
	for _, read := range []struct {
		figure  string
		request workload.Request
	}{{"get", get}, {"list", list}} {
		result, err := b.drive(ctx, c, readers(read.request))
		if err != nil {
			return nil, err
		}
		f[read.figure] = result["rate"]
	}

	f["stored"] = c.largestState()
	took, err := c.drainToNewNode(ctx, a)
	if err != nil {
		return nil, err
	}
	f["drain"] = took.Seconds()
	if err := a.Events.DeleteTopic(ctx, events.Topic); err != nil {
		return nil, err
	}
	pause(ctx, reclaimWait)
	f["left"] = c.largestState()
	return f, ctx.Err()
}

func readers(r workload.Request) workload.Load {
	return workload.Load{Clients: backlogReaders, Batch: 1, Seed: 1, Request: func(int) workload.Request { return r }}
}

// awaitIdle waits until the nodes use less than a tenth of a core each.
func (c *cluster) awaitIdle(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, 10*time.Minute)
	defer cancel()
	for {
		if f, err := c.measureIdle(ctx, time.Second); err != nil || f["cpu"] < 0.1 {
			return err
		}
	}
}

// largestState returns the size of the largest state store on disk, in bytes.
func (c *cluster) largestState() (bytes float64) {
	for _, dir := range c.dataDirs {
		bytes = max(bytes, bytesIn(filepath.Join(dir, "state")))
	}
	return bytes
}

// drainToNewNode starts another node and drains one of the others. The new node receives a snapshot
// of every range. The function returns the time until the drained node has no replica left.
func (c *cluster) drainToNewNode(ctx context.Context, a *client.Client) (time.Duration, error) {
	ctx, cancel := context.WithTimeout(ctx, 10*time.Minute)
	defer cancel()
	// The default limit would hide the cost of reading the snapshots.
	if _, err := a.Cluster.Set(ctx, "snapshot-rate", "10000"); err != nil {
		return 0, err
	}
	n, err := c.local.Add()
	if err != nil {
		return 0, err
	}
	c.adopt(n)
	start := time.Now()
	if err := n.Start(); err != nil {
		return 0, err
	}
	const drained = nodes
	draining := false
	err = until(ctx, func(ctx context.Context) error {
		list, err := a.Cluster.Nodes(ctx)
		if err != nil {
			return err
		}
		if len(list) <= nodes {
			return errors.New("the new node has not joined")
		}
		if !draining {
			if _, err := a.Cluster.Drain(ctx, drained, false); err != nil {
				return err
			}
			draining = true
		}
		for _, node := range list {
			if node.GetNodeId() == drained && node.GetReplicas() > 0 {
				return fmt.Errorf("the drained node still has %d replicas", node.GetReplicas())
			}
		}
		return nil
	})
	return time.Since(start), err
}
