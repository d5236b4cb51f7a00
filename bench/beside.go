package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"io/fs"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"sync/atomic"
	"time"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/harness/workload"
)

// putsBesideBackups measures how much concurrent backups slow down 64 clients that put keys.
func putsBesideBackups() measure {
	return measure{system: almanac, name: "puts during backups",
		run: func(ctx context.Context, b *bench, c *cluster) (figures, error) {
			keys, err := c.keys(ctx, ownAPI, everywhere, policy{})
			if err != nil {
				return nil, err
			}
			defer closeAll(keys.Stores)
			keys.Op = workload.Put
			return b.besideBackups(ctx, c, keys.Request)
		}}
}

// publishesBesideBackups measures how much concurrent backups slow down 64 clients that publish one
// event at a time.
func publishesBesideBackups() measure {
	return measure{system: almanac, name: "publishes during backups",
		run: func(ctx context.Context, b *bench, c *cluster) (figures, error) {
			events, done, err := c.topic(ctx, "beside-backups", client.TopicOptions{})
			if err != nil {
				return nil, err
			}
			defer done()
			return b.besideBackups(ctx, c, events.Publish(workload.AtOnce))
		}}
}

const (
	// backupWindow is the length of the alternating windows in which a load runs with and without
	// backups. Each kind of window runs for four times -duration in total, because on a shared
	// machine the throughput varies more from second to second than backups change it.
	backupWindow = 4 * time.Second
	// backupKeys is the number of 1 KiB keys to back up. It is large enough to keep every node
	// reading for a whole window.
	backupKeys = 150_000
)

// besideBackups runs one continuous load, and runs "almanac backup create" during every other
// window. Both throughput figures therefore come from the same data and the same machine. The
// backup command also runs on this machine, and writes to the same disk as the nodes.
func (b *bench) besideBackups(ctx context.Context, c *cluster, request func(int) workload.Request) (figures, error) {
	if err := c.fillEachNode(ctx); err != nil {
		return nil, err
	}
	var ops atomic.Int64
	l := workload.Load{Clients: 64, Batch: 1, Seed: 1, Request: func(i int) workload.Request {
		send := request(i)
		return func(ctx context.Context, random *rand.Rand, n int) (int, error) {
			did, err := send(ctx, random, n)
			ops.Add(int64(did))
			return did, err
		}
	}}
	running, stop := context.WithCancel(ctx)
	defer stop()
	tally := make(chan workload.Tally, 1)
	go func() {
		t, _ := l.Run(running, io.Discard) // the only error is the cancellation that ends the load
		tally <- t
	}()
	rate := func(during func()) float64 {
		before, began := ops.Load(), time.Now()
		during()
		return float64(ops.Load()-before) / time.Since(began).Seconds()
	}
	pause(ctx, b.warmup)
	var alone, during, saved float64
	var err error
	to, pairs := filepath.Join(c.dir, "backups"), float64(max(1, 4*b.duration/backupWindow))
	for n := 0.0; n < pairs && err == nil; n++ {
		// Measure the baseline both before and after the backup, in case the load slows down as the
		// data grows.
		alone += rate(func() { pause(ctx, backupWindow/2) }) / 2
		during += rate(func() { err = b.backUp(ctx, c, to) })
		alone += rate(func() { pause(ctx, backupWindow/2) }) / 2
		saved += bytesIn(to) / backupWindow.Seconds()
		err = errors.Join(err, os.RemoveAll(to), ctx.Err())
	}
	stop()
	switch t := <-tally; {
	case err != nil:
		return nil, err
	case t.Errors+t.Rejected > 0 || saved == 0:
		return nil, fmt.Errorf(
			"invalid measurement: %.0f bytes backed up, %d operations rejected, %d failed; first error: %v",
			saved, t.Rejected, t.Errors, t.FirstError)
	}
	return figures{"alone": alone / pairs, "during": during / pairs, "saved": saved / pairs}, nil
}

// fillEachNode writes backupKeys keys, unless they already exist, into a keyspace with one range
// per node.
func (c *cluster) fillEachNode(ctx context.Context) error {
	keys, err := c.keys(ctx, ownAPI, everywhere,
		policy{protocol: "raft", replicas: nodes, ranges: nodes, keys: backupKeys})
	if err != nil {
		return err
	}
	defer closeAll(keys.Stores)
	keys.Op, keys.Values = workload.Scan, workload.NewFiller(1, 1<<10)
	return keys.Fill(ctx, 64, 1, io.Discard)
}

// backUp runs backups for one backupWindow, and interrupts the last one. Each backup goes to a new
// directory, so it is a full backup rather than an incremental one.
func (b *bench) backUp(ctx context.Context, c *cluster, below string) error {
	ctx, cancel := context.WithTimeout(ctx, backupWindow)
	defer cancel()
	for n := 0; ctx.Err() == nil; n++ {
		to := filepath.Join(below, fmt.Sprint(n))
		command := exec.CommandContext(ctx, b.programs.almanac, "backup", "create", to, "--endpoints",
			strings.Join(c.endpoints, ","))
		// Interrupt the command instead of killing it, so that it makes the nodes release their
		// snapshots.
		command.Cancel = func() error { return command.Process.Signal(os.Interrupt) }
		if out, err := command.CombinedOutput(); err != nil && ctx.Err() == nil {
			return fmt.Errorf("backup create: %w: %s", err, out)
		}
	}
	return nil
}

// bytesIn returns the size of all files below a directory.
func bytesIn(dir string) (bytes float64) {
	_ = filepath.Walk(dir, func(_ string, info fs.FileInfo, err error) error {
		if err == nil && !info.IsDir() {
			bytes += float64(info.Size())
		}
		return err
	})
	return bytes
}
