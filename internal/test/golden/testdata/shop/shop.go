// Package shop is an application whose jobs span an upgrade. It is built once with the client of a
// release, which starts the jobs, and once with the current client, which finishes them.
package shop

import (
	"context"
	"fmt"
	"time"

	"github.com/almanacdb/almanac/client"
)

// Nap is how long jobs sleep. The recording takes less time, and every test begins later.
const Nap = time.Minute

// Retention is long, which keeps the results from depending on the date of the test.
const Retention = 100 * 365 * 24 * time.Hour

var queue = client.NewQueue("shop", client.QueueOptions{Retention: Retention, DeadRetention: Retention})

// These are the application's tasks.
var (
	// Pack sleeps if its item is "slow", and waits for the signal "approval" if it is "costly".
	Pack = client.NewTask[string, string](queue, "pack", client.TaskOptions{})
	// Order packs each item in a child. An order of one item then sleeps.
	Order = client.NewTask[[]string, string](queue, "order", client.TaskOptions{})
)

// Serve runs a worker. The results show which version ran each step.
func Serve(ctx context.Context, c *client.Client, version string) error {
	w := worker{version}
	return c.Serve(ctx, client.ServeOptions{Concurrency: 10},
		Pack.Handler(w.pack), Order.Handler(w.order), Rent.Handler(w.rent))
}

type worker struct{ version string }

func (w worker) pack(ctx context.Context, item string) (string, error) {
	picked, err := client.Step(ctx, "pick", func(context.Context) (string, error) { return w.version, nil })
	if err != nil {
		return "", err
	}
	switch item {
	case "slow":
		err = client.Sleep(ctx, "nap", Nap)
	case "costly":
		item, _, err = client.WaitFor[string](ctx, "approval", 0)
	}
	return fmt.Sprintf("%s:%s-%s", item, picked, w.version), err
}

func (w worker) order(ctx context.Context, items []string) (string, error) {
	charged, err := client.TxStep(ctx, "charge", func(_ context.Context, tx *client.Tx) (string, error) {
		return w.version, tx.Put([]byte("charged"), nil)
	})
	if err != nil {
		return "", err
	}
	children, err := Pack.RunAll(ctx, "items", items)
	if err != nil {
		return "", err
	}
	result := fmt.Sprintf("order:%s-%s", charged, w.version)
	for _, child := range children {
		if child.Err != nil {
			return "", client.GiveUp(child.Err)
		}
		result += " " + child.Value
	}
	if len(items) == 1 {
		err = client.Sleep(ctx, "nap", Nap)
	}
	return result, err
}
