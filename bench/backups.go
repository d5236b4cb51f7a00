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

// pauseMeasure has 64 writers put keys beside so many idle ranges, while one backup after another
// finds its moment. Nobody reads what these backups have.
func pauseMeasure(ranges int) measure {
	return measure{system: almanac, name: fmt.Sprintf("moments of backups, %d ranges", ranges),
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
				return nil, fmt.Errorf("no backup found its moment in %v", b.duration)
			}
			return figures{
				"p50":     pauses.percentile(50),
				"p99":     pauses.percentile(99),
				"errors":  float64(t.Errors + t.Refused),
				"slowest": t.Quantile(100).Seconds(),
			}, nil
		}}
}

// backupLoop finds the moment of one backup after another.
type backupLoop struct {
	client *client.Client
	cancel context.CancelFunc
	done   chan struct{}
	pauses sample // in seconds
	err    error
}

// backupInterval is the pause between two of them.
const backupInterval = 50 * time.Millisecond

// startBackupLoop begins to look for moments.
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

// stop ends the backups. It returns for how long writes waited for each.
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
