package main

import (
	"context"
	"fmt"
	"slices"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/harness/workload"
)

// pauseMeasure measures how long writes are paused while a backup takes its consistent snapshot. 64
// clients put keys into a cluster with the given number of idle ranges, while backups are started
// in a loop. The backups end without reading any data.
func pauseMeasure(ranges int) measure {
	return measure{system: almanac, name: fmt.Sprintf("backup snapshots, %d ranges", ranges),
		run: func(ctx context.Context, b *bench, c *cluster) (figures, error) {
			if err := c.idleRanges(ctx, ranges, "raft"); err != nil {
				return nil, err
			}
			keys, err := c.keys(ctx, ownAPI, everywhere, policy{})
			if err != nil {
				return nil, err
			}
			defer closeAll(keys.Stores)
			keys.Op = workload.Put
			backups, err := c.startBackupLoop(ctx)
			if err != nil {
				return nil, err
			}
			t, _, err := b.runLoad(ctx, c, workload.Load{Clients: 64, Batch: 1, Seed: 1, Request: keys.Request})
			pauses, failed := backups.stop()
			switch {
			case err != nil:
				return nil, err
			case failed != nil:
				return nil, failed
			case len(pauses) == 0:
				return nil, fmt.Errorf("no backup obtained a consistent snapshot within %v", b.duration)
			}
			return figures{
				"p50":     pauses.percentile(50),
				"p99":     pauses.percentile(99),
				"errors":  float64(t.Errors + t.Rejected),
				"slowest": t.Quantile(100).Seconds(),
			}, nil
		}}
}

// backupLoop repeatedly takes a backup snapshot and releases it.
type backupLoop struct {
	client *client.Client
	cancel context.CancelFunc
	done   chan struct{}
	pauses sample // write pause of each backup, in seconds
	err    error
}

// backupInterval is the delay between two backups of a backupLoop.
const backupInterval = 50 * time.Millisecond

// startBackupLoop starts a backupLoop in the background.
func (c *cluster) startBackupLoop(ctx context.Context) (*backupLoop, error) {
	a, err := client.Open(ctx, client.Options{Endpoints: c.endpoints})
	if err != nil {
		return nil, err
	}
	s := &backupLoop{client: a, done: make(chan struct{})}
	ctx, s.cancel = context.WithCancel(ctx)
	go func() {
		defer close(s.done)
		for ctx.Err() == nil && s.err == nil {
			s.err = s.snapshot(ctx)
			pause(ctx, backupInterval)
		}
		if ctx.Err() != nil {
			s.err = nil
		}
	}()
	return s, nil
}

// stop ends the loop, and returns how long each backup paused writes.
func (s *backupLoop) stop() (sample, error) {
	s.cancel()
	<-s.done
	_ = s.client.Close()
	return s.pauses, s.err
}

func (s *backupLoop) snapshot(ctx context.Context) error {
	m, err := s.client.Backups.Begin(ctx)
	if err != nil {
		return err
	}
	s.pauses = append(s.pauses, float64(m.GetPauseMs())/1000)
	end := &almanacv1.BackupsEndRequest{Id: m.GetId()}
	for _, r := range m.GetRanges() {
		if !slices.Contains(end.NodeIds, r.GetNodeId()) {
			end.NodeIds = append(end.NodeIds, r.GetNodeId())
		}
	}
	return s.client.Backups.End(ctx, end)
}
