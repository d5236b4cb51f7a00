// Queue retries a failing task after longer and longer delays, and then gives up on it.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"log"
	"time"

	"github.com/almanacdb/almanac/client"
)

func main() {
	endpoint := flag.String("endpoint", "127.0.0.1:7400", "client address of a node")
	flag.Parse()
	ctx := context.Background()
	c, err := client.Open(ctx, client.Options{Endpoints: []string{*endpoint}})
	if err != nil {
		log.Fatal(err)
	}
	log.Fatal(run(ctx, c))
}

func run(ctx context.Context, c *client.Client) error {
	sub, err := subscribe(ctx, c)
	if err != nil {
		return err
	}
	err = enqueue(ctx, c, "send an invoice")
	for err == nil {
		err = work(ctx, sub, func(task string) error {
			fmt.Printf("%q fails. Try: almanac dev advance 1h, or almanac dlq list tasks --group workers\n", task)
			return errors.New("the mail server is down")
		})
	}
	return err
}

const maxAttempts = 3

func subscribe(ctx context.Context, c *client.Client) (*client.Subscription, error) {
	if _, err := c.Events.CreateTopic(ctx, "tasks", client.TopicOptions{IfNotExists: true}); err != nil {
		return nil, err
	}
	return c.Events.Subscribe(ctx, client.SubscribeOptions{Topic: "tasks", Group: "workers"})
}

func enqueue(ctx context.Context, c *client.Client, task string) error {
	_, err := c.Events.Publish(ctx, "tasks", client.NewEvent{Payload: []byte(task)})
	return err
}

// work runs the next task, and returns when the cluster has recorded the result. A task that fails
// returns after 10 minutes, then after 20, and then moves to the dead-letter queue.
func work(ctx context.Context, sub *client.Subscription, do func(task string) error) error {
	e, err := sub.Next(ctx)
	if err != nil {
		return err
	}
	if failure := do(string(e.Payload)); failure == nil {
		err = sub.Ack(e)
	} else if e.Failures+1 >= maxAttempts {
		err = sub.Nack(client.NackOptions{Error: failure.Error(), GiveUp: true}, e)
	} else {
		err = sub.Nack(client.NackOptions{Error: failure.Error(), Delay: 10 * time.Minute << e.Failures}, e)
	}
	return errors.Join(err, sub.Flush(ctx))
}
