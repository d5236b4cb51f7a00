package main

import (
	"context"
	"crypto/rand"
	"fmt"
	"log/slog"
	"strings"
	"sync/atomic"
	"time"

	"github.com/jackc/pgx/v5"
	"github.com/riverqueue/river"
	"github.com/riverqueue/river/riverdriver/riverpgxv5"
	"github.com/riverqueue/river/rivermigrate"
	"golang.org/x/sync/errgroup"
)

const connections = 16

type job struct {
	ID      string `json:"id" river:"unique"`
	Payload string `json:"payload"`
}

// Kind implements river.JobArgs.
func (job) Kind() string { return "reminder" }

// transactions compares transactions that insert an order and schedule a unique job. The relay and
// the node work meanwhile, on the same machine.
func (b bench) transactions(ctx context.Context) error {
	if err := b.prepare(ctx, "orders"); err != nil {
		return err
	}
	if _, err := b.db.Exec(ctx, "CREATE TABLE orders (id text PRIMARY KEY, value text)"); err != nil {
		return err
	}
	queue, err := b.installRiver(ctx)
	if err != nil {
		return err
	}
	err = b.placeOrders(ctx, "River's InsertTx", func(tx pgx.Tx, j job) error {
		options := river.InsertOpts{ScheduledAt: time.Now().Add(time.Hour), UniqueOpts: river.UniqueOpts{ByArgs: true}}
		_, err := queue.InsertTx(ctx, tx, j, &options)
		return err
	})
	if err != nil {
		return err
	}
	if err := b.relay.Start(); err != nil {
		return err
	}
	return b.placeOrders(ctx, "almanac.publish", func(tx pgx.Tx, j job) error {
		_, err := tx.Exec(ctx, "SELECT almanac.publish('orders', $1, id => $2, delay => '1 hour')", j.Payload, j.ID)
		return err
	})
}

func (b bench) installRiver(ctx context.Context) (*river.Client[pgx.Tx], error) {
	silent := slog.New(slog.DiscardHandler)
	migrator, err := rivermigrate.New(riverpgxv5.New(b.db), &rivermigrate.Config{Logger: silent})
	if err != nil {
		return nil, err
	}
	if _, err := migrator.Migrate(ctx, rivermigrate.DirectionUp, nil); err != nil {
		return nil, err
	}
	return river.NewClient(riverpgxv5.New(b.db), &river.Config{Logger: silent})
}

func (b bench) placeOrders(ctx context.Context, name string, schedule func(pgx.Tx, job) error) error {
	placeOrder := func(tx pgx.Tx) error {
		j := job{ID: rand.Text(), Payload: strings.Repeat("x", payloadBytes)}
		if _, err := tx.Exec(ctx, "INSERT INTO orders VALUES ($1, $2)", j.ID, j.Payload); err != nil {
			return err
		}
		return schedule(tx, j)
	}
	var committed atomic.Int64
	var clients errgroup.Group
	start := time.Now()
	for range connections {
		clients.Go(func() error {
			for time.Since(start) < *duration {
				if err := pgx.BeginFunc(ctx, b.db, placeOrder); err != nil {
					return err
				}
				committed.Add(1)
			}
			return nil
		})
	}
	if err := clients.Wait(); err != nil {
		return err
	}
	fmt.Printf("transactions with %s: %.0f/s\n", name, float64(committed.Load())/time.Since(start).Seconds())
	return nil
}
