package main

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/harness/workload"
)

func (p *plan) merges() {
	const merges, writers, empty = 20, 24, 1000
	ph := phase{name: "merges"}
	ours := ph.add(mergesUnderLoadMeasure(merges, writers))
	title := fmt.Sprintf("%d merges, %d writers: ", merges, writers)
	p.row("merge", title+"slowest put", seconds, ours.as("slowest"), ref{}, atMost(0.5))
	p.row("merge", title+"puts that failed", count, ours.as("errors"), ref{}, atMost(0))
	p.phases = append(p.phases, ph)

	ph = phase{name: "empty ranges", once: true}
	ours = ph.add(emptyRangesMeasure(empty))
	p.row("merge-empty", thousands(empty)+" empty ranges merge into one, with merge-after 10s", seconds,
		ours.as("time"), ref{}, atMost(600))
	p.phases = append(p.phases, ph)
}

// mergesUnderLoadMeasure measures puts while the ranges that they go to merge, one after another.
func mergesUnderLoadMeasure(merges, writers int) measure {
	in := policy{protocol: "raft", replicas: nodes, ranges: merges + 1}
	return measure{system: almanac, name: "merges under load",
		run: func(ctx context.Context, _ *bench, c *cluster) (figures, error) {
			keys, err := c.keys(ctx, ownAPI, everywhere, in)
			if err != nil {
				return nil, err
			}
			defer closeAll(keys.Stores)
			keys.Op = workload.Put
			merging, done := context.WithCancelCause(ctx)
			go func() { done(cmp.Or(c.mergeAll(ctx, in), io.EOF)) }()
			t, _ := workload.Load{Clients: writers, Batch: 1, Seed: 1, Request: keys.Request}.Run(merging, io.Discard)
			if err := context.Cause(merging); !errors.Is(err, io.EOF) {
				return nil, err
			}
			return figures{"slowest": t.Quantile(100).Seconds(), "errors": float64(t.Errors + t.Rejected)}, nil
		}}
}

// mergeAll removes all boundaries of a keyspace.
func (c *cluster) mergeAll(ctx context.Context, in policy) error {
	a, err := client.Open(ctx, client.Options{Endpoints: c.endpoints})
	if err != nil {
		return err
	}
	defer func() { _ = a.Close() }()
	for _, key := range in.splitKeys() {
		pause(ctx, 200*time.Millisecond)
		request := &almanacv1.MergeRequest{Keyspace: in.String(), Key: key}
		for pending := true; pending; {
			m, err := a.Cluster.Merge(ctx, request)
			if err != nil {
				return err
			}
			pending, request.MergedRangeId = m.GetPending() != "", m.GetMergedRangeId()
		}
	}
	return nil
}

// emptyRangesMeasure measures how long empty ranges take to merge automatically.
func emptyRangesMeasure(ranges int) measure {
	return measure{system: almanac, name: "empty ranges",
		run: func(ctx context.Context, _ *bench, c *cluster) (figures, error) {
			a, err := client.Open(ctx, client.Options{Endpoints: c.endpoints})
			if err != nil {
				return nil, err
			}
			defer func() { _ = a.Close() }()
			ctx, cancel := context.WithTimeout(ctx, 30*time.Minute)
			defer cancel()
			if err := restoreEmptyRanges(ctx, a, "empty", ranges); err != nil {
				return nil, err
			}
			if _, err := a.Cluster.Set(ctx, "merge-after", "10s"); err != nil {
				return nil, err
			}
			for began := time.Now(); pause(ctx, time.Second); {
				if left, err := a.Cluster.Ranges(ctx, "empty", ""); err != nil || len(left) == 1 {
					return figures{"time": time.Since(began).Seconds()}, err
				}
			}
			return nil, ctx.Err()
		}}
}

// restoreEmptyRanges creates a keyspace whose boundaries count as automatic. A restore does that in
// seconds, whereas real splits would need gigabytes of data.
func restoreEmptyRanges(ctx context.Context, a *client.Client, name string, ranges int) error {
	backup, err := a.Backups.Begin(ctx)
	if err != nil {
		return err
	}
	end := &almanacv1.BackupsEndRequest{Id: backup.GetId(), NodeIds: []uint64{backup.GetRanges()[0].GetNodeId()}}
	if err := a.Backups.End(ctx, end); err != nil {
		return err
	}
	target := &almanacv1.BackupTarget{
		Owner: backup.GetOwners()[0], Name: name, Revision: backup.GetRevision(), Ranges: []*almanacv1.BackupRange{{}},
	}
	for i := 1; i < ranges; i++ {
		target.Ranges = append(target.Ranges, &almanacv1.BackupRange{Start: workload.Key(i), Automatic: true})
	}
	step := &almanacv1.BackupsLoadRequest{
		Revision: backup.GetRevision(), ClusterId: backup.GetClusterId(), Targets: []*almanacv1.BackupTarget{target},
	}
	created, err := a.Backups.Load(ctx, step)
	if err != nil {
		return err
	}
	target.Id, target.Restore, step.Open = created.GetTargets()[0].GetId(), created.GetTargets()[0].GetRestore(), true
	_, err = a.Backups.Load(ctx, step)
	return err
}
