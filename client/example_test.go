//go:build !windows

package client_test

import (
	"context"
	"fmt"
	"log"
	"time"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/server/dev"
)

// A key keeps its past versions, and a write can depend on the version that it replaces.
func Example_keys() {
	ctx := context.Background()
	c, stop := openDevelopmentNode(ctx)
	defer stop()

	key := []byte("users/ada")
	first := must(c.KV.Put(ctx, key, []byte("balance 100")))
	must(c.KV.CompareAndPut(ctx, key, []byte("balance 90"), first))
	_, err := c.KV.CompareAndPut(ctx, key, []byte("balance 80"), first)
	fmt.Println("a stale write:", client.ReasonOf(err))

	fmt.Printf("now: %s\n", must(c.KV.Get(ctx, key)).Value)
	fmt.Printf("before: %s\n", must(c.KV.Get(ctx, key, client.At(first))).Value)
	// Output:
	// a stale write: compare_failed
	// now: balance 90
	// before: balance 100
}

// One transaction stores an order and enqueues its job, so the worker always finds the order.
func Example_tasks() {
	ctx := context.Background()
	c, stop := openDevelopmentNode(ctx)
	defer stop()

	shop := client.NewQueue("shop", client.QueueOptions{})
	confirm := client.NewTask[string, string](shop, "confirm", client.TaskOptions{Attempts: 10})

	handler := confirm.Handler(func(ctx context.Context, key string) (string, error) {
		order, err := c.KV.Get(ctx, []byte(key))
		if err != nil {
			return "", err // An error retries the job.
		}
		return fmt.Sprintf("confirmed %s", order.Value), nil
	})
	serving, stopServing := context.WithCancel(ctx)
	defer stopServing()
	go func() { _ = c.Serve(serving, client.ServeOptions{}, handler) }()

	var job client.Handle[string]
	must(c.Update(ctx, func(tx *client.Tx) (err error) {
		tx.Put([]byte("orders/17"), []byte("two teapots"))
		job, err = confirm.Using(client.EnqueueOptions{Tx: tx}).Enqueue(ctx, c, "orders/17")
		return err
	}))
	fmt.Println(must(job.Result(ctx)))
	// Output: confirmed two teapots
}

// A workflow runs a step, and then waits up to a day for a signal.
func Example_workflows() {
	ctx := context.Background()
	c, stop := openDevelopmentNode(ctx)
	defer stop()

	shop := client.NewQueue("shop", client.QueueOptions{})
	order := client.NewWorkflow[int, string](shop, "order", client.TaskOptions{})

	handler := order.Handler(func(flow *client.Flow, id int) (string, error) {
		// The cluster stores the step's result, so a replay after a crash does not reserve again.
		parcel, err := client.RunStep(flow, "reserve", func(context.Context) (string, error) {
			return fmt.Sprint("parcel ", id), nil
		})
		if err != nil {
			return "", err
		}
		payment, paid, err := client.Receive[string](flow, 24*time.Hour, "paid")
		if !paid {
			return parcel + " has expired", err
		}
		return parcel + " was paid by " + payment.Value, err
	})
	serving, stopServing := context.WithCancel(ctx)
	defer stopServing()
	go func() { _ = c.Serve(serving, client.ServeOptions{}, handler) }()

	job := must(order.Enqueue(ctx, c, 17))
	must(job.SendSignal(ctx, "paid", "card"))
	fmt.Println(must(job.Result(ctx)))
	// Output: parcel 17 was paid by card
}

// Each consumer group receives an event once it is due.
func ExampleEvents_Publish() {
	ctx := context.Background()
	c, stop := openDevelopmentNode(ctx)
	defer stop()

	must(c.Events.CreateTopic(ctx, "reminders", client.TopicOptions{}))
	must(c.Events.Publish(ctx, "reminders", client.NewEvent{Payload: []byte("call Ada"), Delay: 10 * time.Millisecond}))

	for _, group := range []string{"mail", "audit"} {
		sub := must(c.Events.Subscribe(ctx, client.SubscribeOptions{Topic: "reminders", Group: group}))
		event := must(sub.Next(ctx))
		fmt.Printf("%s: %s\n", group, event.Payload)
		check(sub.Ack(event))
		check(sub.Close(ctx)) // Close waits until the ack is committed.
	}
	// Output:
	// mail: call Ada
	// audit: call Ada
}

// openDevelopmentNode starts an empty node in this process, and connects to it. A program calls
// client.Open instead, and a test calls almanactest.Start. Nodes do not run on Windows.
func openDevelopmentNode(ctx context.Context) (c *client.Client, stop func()) {
	node := must(dev.Start(ctx, dev.Options{}))
	c = must(client.Open(ctx, client.Options{Endpoints: []string{node.Address()}}))
	return c, func() {
		_ = c.Close() // The node stops next.
		node.Stop()
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
