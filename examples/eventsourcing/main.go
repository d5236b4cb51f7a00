// Eventsourcing keeps each account as a sequence of events, and computes its balance from them.
package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"log"
	"strconv"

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
	if err := run(ctx, c); err != nil {
		log.Fatal(err)
	}
}

func run(ctx context.Context, c *client.Client) error {
	if err := errors.Join(setUp(ctx, c), book(ctx, c, "ada", 100), book(ctx, c, "ada", -30)); err != nil {
		return err
	}
	balance, _, err := load(ctx, c, "ada")
	fmt.Println("Ada's balance is", balance)
	return err
}

func setUp(ctx context.Context, c *client.Client) error {
	_, err := c.Events.CreateTopic(ctx, "accounts", client.TopicOptions{KeyIndex: true, IfNotExists: true})
	return err
}

// load returns an account's balance and the sequence number of its last event, or -1 if it has
// none.
func load(ctx context.Context, c *client.Client, account string) (balance int, last int64, _ error) {
	last = -1
	for e, err := range c.Events.List(ctx, "accounts", client.EventFilter{All: true, OrderingKey: []byte(account)}, 0) {
		if err != nil {
			return 0, 0, err
		}
		amount, err := strconv.Atoi(string(e.Payload))
		if err != nil {
			return 0, 0, err
		}
		balance, last = balance+amount, int64(e.Position.Sequence)
	}
	return balance, last, nil
}

var errOverdrawn = errors.New("the account would be overdrawn")

// book appends a deposit or a withdrawal. If another writer comes first, it decides again.
func book(ctx context.Context, c *client.Client, account string, amount int) error {
	for {
		balance, last, err := load(ctx, c, account)
		if err != nil {
			return err
		}
		if balance+amount < 0 {
			return errOverdrawn
		}
		results, err := c.Events.Publish(ctx, "accounts",
			client.NewEvent{OrderingKey: []byte(account), Payload: fmt.Append(nil, amount), ExpectLast: &last})
		if results[0].Outcome != client.PublishConflict {
			return err
		}
	}
}
