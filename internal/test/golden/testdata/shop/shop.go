// Package shop is an application whose jobs span an upgrade. It is built once with the client of a
// release, which starts the jobs, and once with the current client, which finishes them.
package shop

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/almanacdb/almanac/client"
)

// Nap is how long jobs sleep. The recording takes less time, and every test begins later.
const Nap = time.Minute

// Retention is long, which keeps the results from depending on the date of the test.
const Retention = 100 * 365 * 24 * time.Hour

var queue = client.NewQueue("shop", client.QueueOptions{Retention: Retention, DeadRetention: Retention})

// These are the application's tasks. Their waits are in command record, because only the clients up
// to 0.5.0 have them.
var (
	// Pack sleeps if its item is "slow", and waits for the signal "approval" if it is "costly".
	Pack = client.NewTask[string, string](queue, "pack", client.TaskOptions{})
	// Order packs each item in a child. An order of one item then sleeps.
	Order = client.NewTask[[]string, string](queue, "order", client.TaskOptions{})
)

// Unique returns the options of a job whose ID stays taken while it is unfinished.
func Unique(id string) client.EnqueueOptions {
	return client.EnqueueOptions{ID: id, Unique: client.UniqueWhileUnfinished}
}

// Worker has the handlers. Their results show which version ran each step.
type Worker struct{ Version string }

// Serve runs a worker without the waits of tasks. A job that has stored such a wait must not reach
// its handler, which would skip the wait or give up.
func (w Worker) Serve(ctx context.Context, c *client.Client) error {
	order := func(context.Context, []string) (string, error) {
		return "", client.GiveUp(errors.New("the order has reached a handler that cannot wait for its children"))
	}
	return c.Serve(ctx, client.ServeOptions{Concurrency: 10},
		Pack.Handler(w.Pack), Order.Handler(order), Rent.Handler(w.Rent))
}

// Pack is the handler of the task Pack, without its waits.
func (w Worker) Pack(ctx context.Context, item string) (string, error) {
	picked, err := client.Step(ctx, "pick", func(context.Context) (string, error) { return w.Version, nil })
	return fmt.Sprintf("%s:%s-%s", item, picked, w.Version), err
}
