package main

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"time"

	"github.com/almanacdb/almanac/internal/harness/localcluster"
	"github.com/almanacdb/almanac/internal/harness/workload"
)

// requests is the type of Load.Request.
type requests = func(client int) workload.Request

// largeKeys opens a workload with large values. Almanac's client chooses the nodes itself. etcd's
// clients connect where etcd is fastest: to the leader for puts, and to all nodes for gets.
func (c *cluster) largeKeys(ctx context.Context, in policy, op workload.Op) (workload.Keys, error) {
	a, w := ownAPI, asShared
	switch {
	case c.system == etcd && op == workload.Put:
		a, w = etcdAPI, atLeader
	case c.system == etcd:
		a, w = etcdAPI, everywhere
	}
	keys, err := c.keys(ctx, a, w, in)
	keys.Op = op
	keys.Values = workload.NewFiller(1, cappedValueSize)
	return keys, err
}

func (g *growth) sweepKeys(ctx context.Context, c *cluster, p point, in policy, op workload.Op) error {
	keys, err := c.largeKeys(ctx, in, op)
	if err != nil {
		return err
	}
	defer closeAll(keys.Stores)
	if op == workload.Get {
		if err := keys.Fill(ctx, 1, 1, io.Discard); err != nil {
			return err
		}
	}
	return g.sweep(ctx, c, p, keys.Request)
}

// sweep measures a point with each number of clients, and records it.
func (g *growth) sweep(ctx context.Context, c *cluster, p point, r requests) (err error) {
	g.logf("  %s, size %d", p.series, p.size)
	clients := p.clientCounts()
	l := g.load(r)
	if p.series.slow {
		l = twiceAsLong(l)
	}
	p.levels, err = g.repeatLoads(ctx, c, clients, l)
	if err != nil {
		return err
	}
	if p.rate() == 0 {
		return fmt.Errorf("%s, size %d: no operation completed", p.series, p.size)
	}
	g.results.points = append(g.results.points, p)
	return nil
}

// load returns a closed loop, whose number of clients the caller must set.
func (g *growth) load(r requests) workload.Load {
	return workload.Load{Batch: 1, Request: r, Warmup: g.warmup, Duration: g.duration}
}

// twiceAsLong suits loads with slow requests. All clients start together, so their first responses
// arrive in waves.
func twiceAsLong(l workload.Load) workload.Load {
	l.Warmup *= 2
	l.Duration *= 2
	return l
}

// repeatLoads alternates between the numbers of clients, so that a slow period of the machine does
// not spoil all runs of one number.
func (g *growth) repeatLoads(ctx context.Context, c *cluster, clients []int, l workload.Load) ([]level, error) {
	levels := make([]level, len(clients))
	for round := range g.repeat {
		for i, n := range clients {
			l.Clients = n
			l.Seed = uint64(round)
			found, err := g.runCapped(ctx, c, l)
			if err != nil {
				return nil, err
			}
			levels[i].clients = n
			levels[i].runs = append(levels[i].runs, found)
		}
	}
	return levels, nil
}

// runCapped runs one load. The links are capped only meanwhile, so that lagging followers catch up
// before the next load, and rebalancing takes little time.
func (g *growth) runCapped(ctx context.Context, c *cluster, l workload.Load) (figures, error) {
	if err := g.network.Cap(linkBitsPerSecond, maxLinkDelay); err != nil {
		return nil, err
	}
	var readings []usage
	var readErr, uncapErr error
	l.OnMeasureBoundary = func() {
		now, err := g.readUsage(c)
		readings = append(readings, now)
		readErr = cmp.Or(readErr, err)
		if len(readings) == 2 { // the measured period is over
			uncapErr = g.network.Uncap()
		}
	}
	t, runErr := l.Run(ctx, io.Discard)
	if err := cmp.Or(runErr, readErr, uncapErr); err != nil {
		return nil, err
	}
	f := cappedFigures(t, readings[0], readings[1])
	g.logf("    %d clients: %s, busiest link %s full, %s sent per operation, %.2f cores",
		l.Clients, perSecond.write(f["rate"]), share.write(f["link"]), kilobytes(f["all sent"]), f["cores"])
	if t.Errors+t.Rejected > 0 {
		g.warnf("With %d clients on %d nodes of %s, %d operations were rejected and %d failed (first error: %v).",
			l.Clients, c.size, c.system, t.Rejected, t.Errors, t.FirstError)
	}
	return f, nil
}

// usage is a reading of the resources that the nodes have used so far.
type usage struct {
	cpu     time.Duration
	traffic []localcluster.Traffic
}

func (g *growth) readUsage(c *cluster) (usage, error) {
	traffic, err := g.network.Traffic()
	if err != nil {
		return usage{}, err
	}
	cpu, err := c.cpu()
	return usage{cpu: cpu, traffic: traffic}, err
}

// cappedFigures summarizes a load. The figures "sent" and "received" are the highest of any node,
// in bytes per operation. The figure "link" is the highest utilization in either direction.
func cappedFigures(t workload.Tally, before, after usage) figures {
	var maxSent, maxReceived, allSent float64
	for i := range after.traffic {
		sent := float64(after.traffic[i].Sent - before.traffic[i].Sent)
		received := float64(after.traffic[i].Received - before.traffic[i].Received)
		maxSent = max(maxSent, sent)
		maxReceived = max(maxReceived, received)
		allSent += sent
	}
	ops := float64(max(t.Ops, 1))
	capacity := linkBitsPerSecond / 8 * t.Elapsed.Seconds()
	return figures{
		"rate":     t.PerSecond(),
		"sent":     maxSent / ops,
		"received": maxReceived / ops,
		"all sent": allSent / ops,
		"link":     max(maxSent, maxReceived) / capacity,
		"cores":    (after.cpu - before.cpu).Seconds() / t.Elapsed.Seconds(),
	}
}
