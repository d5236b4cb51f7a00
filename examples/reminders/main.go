// Reminders schedules tasks for later, and can move them until they are due.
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
	sub, err := subscribe(ctx, c)
	if err != nil {
		return err
	}
	if err := remind(ctx, c, "dentist", "Go to the dentist.", 24*time.Hour); err != nil {
		return err
	}
	fmt.Println("The reminder is due in a day. Try: almanac dev advance 1d")
	for err == nil {
		err = deliver(ctx, sub, func(text string) { fmt.Println(text) })
	}
	return err
}

func subscribe(ctx context.Context, c *client.Client) (*client.Subscription, error) {
	if _, err := c.Events.CreateTopic(ctx, "reminders", client.TopicOptions{IfNotExists: true}); err != nil {
		return nil, err
	}
	return c.Events.Subscribe(ctx, client.SubscribeOptions{Topic: "reminders", Group: "senders"})
}

// remind schedules a reminder. It replaces a pending reminder with the same name.
func remind(ctx context.Context, c *client.Client, name, text string, after time.Duration) error {
	_, err := c.Events.Publish(ctx, "reminders",
		client.NewEvent{MessageID: name, Payload: []byte(text), Delay: after, Replace: true})
	return err
}

// deliver waits for the next reminder. It acks after sending, so that a crash loses none.
func deliver(ctx context.Context, sub *client.Subscription, send func(text string)) error {
	e, err := sub.Next(ctx)
	if err != nil {
		return err
	}
	send(string(e.Payload))
	return sub.Ack(e)
}
