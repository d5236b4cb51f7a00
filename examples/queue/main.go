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

var (
	mail = client.NewQueue("mail", client.QueueOptions{})
	// A job that fails returns after about 10 minutes, then after 20, and then becomes a dead
	// letter.
	invoice = client.NewTask[int, string](mail, "invoice", client.TaskOptions{Attempts: 3, Backoff: 10 * time.Minute})
)

func run(ctx context.Context, c *client.Client) error {
	if _, err := invoice.Enqueue(ctx, c, 17); err != nil {
		return err
	}
	return c.Serve(ctx, client.ServeOptions{}, invoice.Handler(sendInvoice))
}

func sendInvoice(_ context.Context, order int) (receipt string, _ error) {
	fmt.Printf("Invoice %d fails. Try: almanac dev advance 1h, or almanac dlq list mail --group workers\n", order)
	return "", errors.New("the mail server is down")
}
