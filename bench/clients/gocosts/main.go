// Command gocosts runs one phase of the table of costs for the Go client. See ../costs.py.
package main

import (
	"bufio"
	"context"
	"fmt"
	"iter"
	"log"
	"os"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/almanacdb/almanac/client"
)

const reads = 10

var (
	value = strings.Repeat("x", 100)
	keys  = client.Prefix([]byte("keys/"))
)

func main() {
	if len(os.Args) != 5 {
		log.Fatal("usage: gocosts SYSTEM ADDRESS PHASE SIZE")
	}
	size, err := strconv.Atoi(os.Args[4])
	if err != nil {
		log.Fatal(err)
	}
	if err := run(context.Background(), os.Args[2], os.Args[3], size); err != nil {
		log.Fatal(err)
	}
}

func run(ctx context.Context, address, phase string, size int) error {
	c, err := client.Open(ctx, client.Options{Endpoints: []string{address}})
	if err != nil {
		return err
	}
	switch phase {
	case "scan":
		if _, err := putKeys(ctx, c, size); err != nil {
			return err
		}
		return measureReads(size, c.KV.Scan(ctx, keys, client.ScanOptions{}))
	case "watch":
		revision, err := putKeys(ctx, c, size)
		if err != nil {
			return err
		}
		return measureReads(size, c.KV.Watch(ctx, keys, client.WatchOptions{FromRevision: revision}))
	case "list":
		events := slices.Repeat([]client.NewEvent{{Payload: []byte(value), Delay: time.Hour}}, size)
		if _, err := c.Events.Publish(ctx, "bench", events...); err != nil {
			return err
		}
		return measureReads(size, c.Events.List(ctx, "bench", client.EventFilter{}, 0))
	case "step", "sleep":
		return measureSteps(ctx, c, size, phase == "sleep")
	}
	return fmt.Errorf("unknown phase %q", phase)
}

// measure does the work once to warm up, and then for the measured rounds.
func measure(items, rounds int, work func() error) error {
	if err := work(); err != nil {
		return err
	}
	input := bufio.NewScanner(os.Stdin)
	fmt.Println("ready")
	input.Scan()
	for range rounds {
		if err := work(); err != nil {
			return err
		}
	}
	fmt.Printf("{\"items\": %d}\n", items*rounds)
	input.Scan()
	return nil
}

// measureReads relies on the client's iterators to make a new request for each iteration.
func measureReads[T any](size int, items iter.Seq2[T, error]) error {
	return measure(size, reads, func() error {
		found := 0
		for _, err := range items {
			found++
			if err != nil || found == size {
				return err
			}
		}
		return fmt.Errorf("read %d of %d items", found, size)
	})
}

func putKeys(ctx context.Context, c *client.Client, size int) (revision uint64, err error) {
	return c.Update(ctx, func(tx *client.Tx) error {
		for n := range size {
			tx.Put(fmt.Appendf(nil, "keys/%d", n), []byte(value))
		}
		return nil
	})
}

func measureSteps(ctx context.Context, c *client.Client, size int, sleeps bool) error {
	queue := client.NewQueue("jobs", client.QueueOptions{})
	workflow := client.NewWorkflow[int, int](queue, "run", client.TaskOptions{})
	step := func(context.Context) (string, error) { return value, nil }
	handler := workflow.Handler(func(flow *client.Flow, steps int) (int, error) {
		for n := range steps {
			if _, err := client.RunStep(flow, fmt.Sprint("step-", n), step); err != nil {
				return 0, err
			}
			if !sleeps {
				continue
			}
			if err := flow.Sleep(fmt.Sprint("sleep-", n), 30*time.Millisecond); err != nil {
				return 0, err
			}
		}
		return steps, nil
	})
	go func() {
		log.Fatal("the worker has stopped: ", c.Serve(ctx, client.ServeOptions{}, handler))
	}()
	return measure(size, 1, func() error {
		handle, err := workflow.Enqueue(ctx, c, size)
		if err != nil {
			return err
		}
		_, err = handle.Result(ctx)
		return err
	})
}
