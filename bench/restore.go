package main

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"io"
	"path/filepath"
	"strings"
	"time"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/harness/workload"
)

const (
	restoredKeys         = 1 << 20 // values are 1 KiB, and pairs of keys share the same value
	restoredEvents       = 1_000_000
	putRateDuringRestore = 500 // puts per second
)

// restoreMeasure backs up many keys and events, and restores them into a new cluster. It uses the
// command-line tool, as an operator would.
func restoreMeasure() measure {
	return measure{system: almanac, name: "restore",
		run: func(ctx context.Context, b *bench, c *cluster) (figures, error) {
			if err := c.fill(ctx); err != nil {
				return nil, err
			}
			to := filepath.Join(c.dir, "backups")
			began := time.Now()
			made, err := output(ctx, "", b.programs.almanac, "backup", "create", to, "-o", "json", "--endpoints",
				strings.Join(c.endpoints, ","))
			if err != nil {
				return nil, err
			}
			took := time.Since(began)
			var backup struct{ Bytes float64 }
			if err := json.Unmarshal([]byte(made), &backup); err != nil {
				return nil, fmt.Errorf("parsing the output %q of backup create: %w", made, err)
			}
			c.stop()
			fresh, err := b.programs.start(ctx, c.system, filepath.Join(c.dir, "fresh"))
			if err != nil {
				return nil, err
			}
			defer fresh.stop()
			began = time.Now()
			if _, err := output(ctx, "", b.programs.almanac, "restore", to, "--keyspace", "default=again", "--topic",
				"restored", "--endpoints", strings.Join(fresh.endpoints, ",")); err != nil {
				return nil, err
			}
			restored := backup.Bytes / time.Since(began).Seconds()
			puts, err := b.putsBesideRestore(ctx, fresh, to)
			if err != nil {
				return nil, err
			}
			return figures{
				"bytes":    backup.Bytes,
				"saved":    backup.Bytes / took.Seconds(),
				"restored": restored,
				"p50":      puts.Quantile(50).Seconds(),
				"p99":      puts.Quantile(99).Seconds(),
			}, nil
		}}
}

// putsBesideRestore measures puts while the backup's topic is restored into the running cluster, as
// it would be after an accidental deletion.
func (b *bench) putsBesideRestore(ctx context.Context, c *cluster, from string) (workload.Tally, error) {
	keys, err := c.keys(ctx, ownAPI, everywhere, policy{})
	if err != nil {
		return workload.Tally{}, err
	}
	defer closeAll(keys.Stores)
	keys.Op = workload.Put
	restoring, done := context.WithCancelCause(ctx)
	go func() {
		_, err := output(ctx, "", b.programs.almanac, "restore", from, "--topic", "restored=again", "--endpoints",
			strings.Join(c.endpoints, ","))
		done(cmp.Or(err, io.EOF))
	}()
	t, _ := workload.Load{
		Clients: 64, Batch: 1, Rate: putRateDuringRestore, Seed: 1, Request: keys.Request,
	}.Run(restoring, io.Discard)
	if err := context.Cause(restoring); err != io.EOF {
		return t, err
	}
	return t, t.FirstError
}

// fill writes the keys and events.
func (c *cluster) fill(ctx context.Context) error {
	keys, err := c.keys(ctx, ownAPI, everywhere, policy{})
	if err != nil {
		return err
	}
	defer closeAll(keys.Stores)
	keys.Number, keys.Values = restoredKeys, workload.NewFiller(1, 1<<10)
	if err := keys.Fill(ctx, 64, 2, io.Discard); err != nil {
		return err
	}
	events, done, err := c.topic(ctx, "restored", client.TopicOptions{})
	if err != nil {
		return err
	}
	defer done()
	t, err := workload.Load{
		Clients: 16,
		Batch:   500,
		Count:   restoredEvents,
		Seed:    1,
		Request: events.Publish(workload.ScatteredTimes(time.Now().Add(time.Hour), time.Second)),
	}.Run(ctx, io.Discard)
	if err == nil && t.Ops < restoredEvents {
		err = fmt.Errorf("only %d of %d events were published; first error: %v", t.Ops, restoredEvents, t.FirstError)
	}
	return err
}
