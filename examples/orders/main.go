// Orders runs a workflow with timeouts: an unpaid order gets a reminder after a day, and is
// cancelled two days later.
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
	err = errors.Join(place(ctx, c, "orders/1"), place(ctx, c, "orders/2"), pay(ctx, c, "orders/2"))
	fmt.Println("Order 1 is unpaid. Try twice: almanac dev advance 2d")
	for err == nil {
		var change string
		change, err = handleTimeout(ctx, c, sub)
		fmt.Println(change)
	}
	return err
}

const day = 24 * time.Hour

func subscribe(ctx context.Context, c *client.Client) (*client.Subscription, error) {
	if _, err := c.Events.CreateTopic(ctx, "timeouts", client.TopicOptions{IfNotExists: true}); err != nil {
		return nil, err
	}
	return c.Events.Subscribe(ctx, client.SubscribeOptions{Topic: "timeouts", Group: "orders"})
}

// enter sets an order's state and starts its timeout, which is skipped if the state has changed by
// then. Both happen in one transaction, so that no order is left without a timeout.
func enter(tx *client.Tx, order []byte, state string, timeout time.Duration) error {
	unchanged := client.Guard{Compares: []client.Compare{client.CompareValue(order, client.Equal, []byte(state))}}
	return errors.Join(tx.Put(order, []byte(state)),
		tx.Publish("timeouts", client.NewEvent{Payload: order, Delay: timeout, OnlyIf: unchanged}))
}

func place(ctx context.Context, c *client.Client, order string) error {
	_, err := c.Update(ctx, func(tx *client.Tx) error { return enter(tx, []byte(order), "placed", day) })
	return err
}

func pay(ctx context.Context, c *client.Client, order string) error {
	_, err := c.Update(ctx, func(tx *client.Tx) error {
		state, err := tx.Get(ctx, []byte(order))
		if err != nil || state == nil || string(state.Value) == "cancelled" {
			return errors.Join(errors.New("the order cannot be paid"), err)
		}
		return tx.Put([]byte(order), []byte("paid"))
	})
	return err
}

// handleTimeout waits for a timeout, and acks it in the transaction that moves its order on.
func handleTimeout(ctx context.Context, c *client.Client, sub *client.Subscription) (change string, _ error) {
	e, err := sub.Next(ctx)
	if err != nil {
		return "", err
	}
	_, err = c.Update(ctx, func(tx *client.Tx) error {
		state, err := tx.Get(ctx, e.Payload) // the payment may have arrived since the timeout fell due
		switch {
		case err != nil || state == nil || string(state.Value) == "paid":
			change = "needs nothing"
		case string(state.Value) == "placed":
			change, err = "gets a reminder", enter(tx, e.Payload, "reminded", 2*day)
		default:
			change, err = "is cancelled", tx.Put(e.Payload, []byte("cancelled"))
		}
		return errors.Join(err, tx.Ack(sub, e))
	})
	return fmt.Sprintf("%s %s", e.Payload, change), err
}
