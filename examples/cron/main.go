// Cron runs a nightly job on one of several machines. Start it on each of them.
package main

import (
	"context"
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
	sub, err := join(ctx, c)
	fmt.Println("The job runs at 03:00 UTC. Try: almanac dev advance 1d")
	for err == nil {
		err = runNext(ctx, sub, func(due time.Time) { fmt.Println("the report of", due.Format(time.DateOnly)) })
	}
	return err
}

// join declares the schedule, which changes nothing if it exists, and joins the group of workers.
func join(ctx context.Context, c *client.Client) (*client.Subscription, error) {
	if _, err := c.Events.CreateTopic(ctx, "jobs", client.TopicOptions{IfNotExists: true}); err != nil {
		return nil, err
	}
	// With NoOverlap, the runs do not pile up while all machines are down.
	nightly := client.ScheduleDefinition{Cron: "0 3 * * *", NoOverlap: true}
	if _, err := c.Schedules.Put(ctx, "jobs", "report", nightly); err != nil {
		return nil, err
	}
	return c.Events.Subscribe(ctx, client.SubscribeOptions{Topic: "jobs", Group: "workers", Prefetch: 1})
}

// runNext waits for a run. If this machine fails before the ack, another one gets the run.
func runNext(ctx context.Context, sub *client.Subscription, job func(due time.Time)) error {
	e, err := sub.Next(ctx)
	if err != nil {
		return err
	}
	job(time.UnixMilli(e.Position.DueMS).UTC())
	return sub.Ack(e)
}
