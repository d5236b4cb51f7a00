package main

import (
	"context"
	"crypto/rand"
	"encoding/hex"
	"fmt"
	"os/exec"

	"golang.org/x/sync/errgroup"

	"github.com/almanacdb/almanac/client"
)

const (
	argumentBytes = 1000
	// jobsPerMiB allows for the keys and headers of the jobs.
	jobsPerMiB = 900
)

var (
	queue = client.NewQueue("jobs", client.QueueOptions{})
	task  = client.NewTask[string, int](queue, "measure", client.TaskOptions{})
)

// enqueue enqueues n jobs, whose arguments compress to half their size.
func (b *bench) enqueue(ctx context.Context, n int) ([]client.Handle[int], error) {
	arguments := make([]string, n)
	random := make([]byte, argumentBytes/2)
	for i := range arguments {
		_, _ = rand.Read(random) // never fails
		arguments[i] = hex.EncodeToString(random)
	}
	return task.EnqueueAll(ctx, b.client, arguments)
}

// load fills the queue with old jobs. It skips them instead of running them, which is much faster,
// so they have no results.
func (b *bench) load(ctx context.Context, sizeMiB int) error {
	producers, shared := errgroup.WithContext(ctx)
	producers.SetLimit(4)
	for range sizeMiB {
		producers.Go(func() error {
			_, err := b.enqueue(shared, jobsPerMiB)
			return err
		})
	}
	if err := producers.Wait(); err != nil {
		return err
	}
	skip := b.command(ctx, "group", "reset", queue.Name(), "--group", client.QueueGroup, "--to=latest", "--yes")
	if out, err := skip.CombinedOutput(); err != nil {
		return fmt.Errorf("skipping the old jobs: %w: %s", err, out)
	}
	return nil
}

// runJobs enqueues n jobs one by one, and waits until a worker has stored their results.
func (b *bench) runJobs(ctx context.Context, n int) error {
	ctx, stop := context.WithCancel(ctx)
	defer stop()
	all, ctx := errgroup.WithContext(ctx)
	handler := task.Handler(func(_ context.Context, argument string) (int, error) { return len(argument), nil })
	all.Go(func() error { return b.client.Serve(ctx, client.ServeOptions{}, handler) })
	all.Go(func() error {
		defer stop()
		for range n {
			handles, err := b.enqueue(ctx, 1)
			if err != nil {
				return err
			}
			if _, err := handles[0].Result(ctx); err != nil {
				return err
			}
		}
		return nil
	})
	return all.Wait()
}

func (b *bench) command(ctx context.Context, args ...string) *exec.Cmd {
	return exec.CommandContext(ctx, *binary, append(args, "--endpoints", b.node.Address)...)
}
