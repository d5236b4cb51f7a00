package main

import (
	"context"
	"fmt"
	"log/slog"
	"math/rand/v2"
	"sync/atomic"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/jackc/pgx/v5/pgxpool"
	riverqueue "github.com/riverqueue/river"
	"github.com/riverqueue/river/riverdriver/riverpgxv5"
	"github.com/riverqueue/river/rivermigrate"

	"github.com/almanacdb/almanac/internal/harness/workload"
)

// riverJob is River's equivalent of an event with a message ID.
type riverJob struct {
	ID      string `json:"id" river:"unique"`
	Payload []byte `json:"payload"`
}

// Kind implements riverqueue.JobArgs.
func (riverJob) Kind() string { return "event" }

// riverQueue is River's default queue. The embedded client only inserts jobs.
type riverQueue struct {
	*riverqueue.Client[pgx.Tx]
	pool     *pgxpool.Pool
	payloads workload.Filler
	next     atomic.Int64
}

// riverQueue creates River's tables on the primary.
func (c *cluster) riverQueue(ctx context.Context) (*riverQueue, error) {
	pool, err := pgxpool.New(ctx, fmt.Sprintf("%s?pool_max_conns=%d", c.endpoints[0], outboxClients))
	if err != nil {
		return nil, err
	}
	q := &riverQueue{pool: pool, payloads: workload.NewFiller(1, valueSize)}
	silent := slog.New(slog.DiscardHandler)
	migrator, err := rivermigrate.New(riverpgxv5.New(pool), &rivermigrate.Config{Logger: silent})
	if err == nil {
		_, err = migrator.Migrate(ctx, rivermigrate.DirectionUp, nil)
	}
	if err == nil {
		q.Client, err = riverqueue.NewClient(riverpgxv5.New(pool), &riverqueue.Config{Logger: silent})
	}
	if err != nil {
		pool.Close()
		return nil, err
	}
	return q, nil
}

func (q *riverQueue) job(n int64, due time.Time) (riverJob, *riverqueue.InsertOpts) {
	return riverJob{ID: workload.MessageID(n), Payload: q.payloads.Value(n)},
		&riverqueue.InsertOpts{ScheduledAt: due, UniqueOpts: riverqueue.UniqueOpts{ByArgs: true}}
}

// schedule uses InsertMany, because with InsertManyFast a duplicate fails the whole batch.
func (q *riverQueue) schedule(due func(int64) time.Time) func(int) workload.Request {
	return func(int) workload.Request {
		return func(ctx context.Context, _ *rand.Rand, batch int) (int, error) {
			jobs := make([]riverqueue.InsertManyParams, batch)
			for i := range jobs {
				n := q.next.Add(1)
				jobs[i].Args, jobs[i].InsertOpts = q.job(n, due(n))
			}
			inserted, err := q.InsertMany(ctx, jobs)
			return len(inserted), err
		}
	}
}

// consume runs a client with the worker count and fetch cooldown of River's own benchmark.
func (q *riverQueue) consume(ctx context.Context, count int64, deadline time.Time) (int64, error) {
	// Autovacuum would have updated the statistics long before a real backlog falls due.
	if _, err := q.pool.Exec(ctx, "ANALYZE river_job"); err != nil {
		return 0, err
	}
	var worked atomic.Int64
	workers := riverqueue.NewWorkers()
	riverqueue.AddWorker(workers, riverqueue.WorkFunc(func(context.Context, *riverqueue.Job[riverJob]) error {
		worked.Add(1)
		return nil
	}))
	c, err := riverqueue.NewClient(riverpgxv5.New(q.pool), &riverqueue.Config{
		Queues:        map[string]riverqueue.QueueConfig{riverqueue.QueueDefault: {MaxWorkers: 2000}},
		FetchCooldown: 2 * time.Millisecond, FetchPollInterval: 20 * time.Millisecond,
		Workers: workers, Logger: slog.New(slog.DiscardHandler),
	})
	if err == nil {
		err = c.Start(ctx)
	}
	if err != nil {
		return 0, err
	}
	awaitCount(ctx, &worked, count, deadline)
	err = c.Stop(ctx) // waits until the completions are recorded
	return worked.Load(), err
}

func (q *riverQueue) close() { q.pool.Close() }

// riverOutboxMeasure runs transactions that each insert a row and schedule a unique job.
func riverOutboxMeasure() measure {
	return measure{system: river, name: "outbox", run: func(ctx context.Context, b *bench, c *cluster) (figures, error) {
		q, err := c.riverQueue(ctx)
		if err != nil {
			return nil, err
		}
		defer q.close()
		if _, err := q.pool.Exec(ctx, "CREATE TABLE orders (id text PRIMARY KEY, value bytea)"); err != nil {
			return nil, err
		}
		due := workload.ScatteredTimes(time.Now().Add(time.Hour), backlogOver)
		request := func(ctx context.Context, random *rand.Rand, _ int) (int, error) {
			n := random.Int64()
			job, options := q.job(n, due(n))
			return 1, pgx.BeginFunc(ctx, q.pool, func(tx pgx.Tx) error {
				if _, err := tx.Exec(ctx, "INSERT INTO orders VALUES ($1, $2)", job.ID, job.Payload); err != nil {
					return err
				}
				_, err := q.InsertTx(ctx, tx, job, options)
				return err
			})
		}
		return b.drive(ctx, c, workload.Load{
			Clients: outboxClients, Batch: 1, Seed: 1, Request: func(int) workload.Request { return request },
		})
	}}
}
