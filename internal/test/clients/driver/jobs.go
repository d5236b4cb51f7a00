package main

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"os"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/almanacdb/almanac/client"
)

const (
	group       = "workers"
	concurrency = 10
)

func (d *driver) subscription() client.SubscribeOptions {
	return client.SubscribeOptions{Topic: d.Name, Group: group}
}

func (d *driver) work(ctx context.Context) error {
	o := client.WorkOptions{SubscribeOptions: d.subscription(), Concurrency: concurrency}
	return d.c.Events.Work(ctx, o, func(ctx context.Context, job *client.Event) error {
		fmt.Println("start", job.MessageID)
		var ms int
		if err := json.Unmarshal(job.Payload, &ms); err != nil {
			return err
		}
		<-time.After(time.Duration(ms) * time.Millisecond)
		if ctx.Err() != nil {
			fmt.Println("lost", job.MessageID)
		} else {
			fmt.Println("done", job.MessageID)
		}
		return nil
	})
}

func (d *driver) workInTransaction(ctx context.Context) error {
	sub, err := d.c.Events.Subscribe(ctx, d.subscription())
	if err != nil {
		return err
	}
	count := func(tx *client.Tx, jobs []*client.Event) error { return add(ctx, tx, d.key(jobs[0].MessageID), 1) }
	var consumers errgroup.Group
	for range concurrency {
		consumers.Go(func() error { return d.c.Events.Consume(ctx, sub, 1, count) })
	}
	return errors.Join(consumers.Wait(), sub.Close(context.WithoutCancel(ctx)))
}

func (d *driver) workflow(ctx context.Context) error {
	parent := client.EventRef{MessageID: "parent"}
	if _, err := d.c.Events.Publish(ctx, d.Name, client.NewEvent{MessageID: parent.MessageID}); err != nil {
		return err
	}
	if _, err := d.c.Events.SendSignal(ctx, d.Name, parent, "approved", "yes"); err != nil {
		return err
	}
	ctx, stop := context.WithCancel(ctx)
	worker, ctx := errgroup.WithContext(ctx)
	worker.Go(func() error {
		return client.WorkWithResults(ctx, d.c, client.WorkOptions{SubscribeOptions: d.subscription()}, d.runWorkflow)
	})
	result, err := client.Result[string](ctx, d.c, d.Name, group, parent)
	fmt.Println("result", result)
	stop()
	return errors.Join(err, worker.Wait())
}

func (d *driver) runWorkflow(ctx context.Context, _ *client.Event) (string, error) {
	d.pass("start")
	value, err := client.Step(ctx, "draw", func(context.Context) (string, error) {
		d.pass("in step")
		return rand.Text(), nil
	})
	if err != nil {
		return "", err
	}
	fmt.Println("value", value)
	d.pass("after step")
	_, err = client.TxStep(ctx, "charge", func(ctx context.Context, tx *client.Tx) (none, error) {
		err := add(ctx, tx, d.key("charges"), 1)
		d.pass("in transaction")
		return none{}, err
	})
	if err != nil {
		return "", err
	}
	d.pass("after transaction")
	if err := client.SetProgress(ctx, 1); err != nil {
		return "", err
	}
	d.pass("after progress")
	return value, nil
}

// pass ends the process without any cleanup if the settings name the point.
func (d *driver) pass(point string) {
	if point == d.CrashAt {
		fmt.Println("crash", point)
		os.Exit(1)
	}
}
