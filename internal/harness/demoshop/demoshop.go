// Package demoshop has the order workflows that `almanac demo` runs, and that the manual's picture
// shows. Its steps only pretend to call other services.
package demoshop

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/almanacdb/almanac/client"
)

// Queue has all jobs of the shop.
var Queue = client.NewQueue("orders", client.QueueOptions{Backoff: 200 * time.Millisecond})

var (
	orderWorkflow = client.NewWorkflow[order, string](Queue, "order", client.TaskOptions{})
	packTask      = client.NewTask[string, string](Queue, "pack", client.TaskOptions{})
)

// These are the IDs of the sample orders.
const (
	Kept     = "order-1001"
	Refunded = "order-1002"
	Waiting  = "order-1003"
)

const (
	unknownCity  = "Atlantis"
	returnPeriod = 14 * 24 * time.Hour
)

type order struct {
	Items []string `json:"items"`
	City  string   `json:"city"`
	Euros int      `json:"euros"`
}

// Serve runs the shop's jobs until ctx ends.
func Serve(ctx context.Context, c *client.Client) error {
	return c.Serve(ctx, client.ServeOptions{Concurrency: 10}, orderWorkflow.Handler(process), packTask.Handler(pack))
}

// PlaceOrders enqueues the sample orders, and reports how each of them ends.
func PlaceOrders(ctx context.Context, c *client.Client, report func(id, outcome string)) error {
	handles := map[string]client.Handle[string]{}
	for id, o := range map[string]order{
		Kept:     {[]string{"kettle"}, "Lisbon", 39},
		Refunded: {[]string{"lamp", "desk", "chair"}, unknownCity, 420},
		Waiting:  {[]string{"tent", "stove"}, "Oslo", 260},
	} {
		handle, err := orderWorkflow.Using(client.EnqueueOptions{ID: id}).Enqueue(ctx, c, o)
		if err != nil {
			return err
		}
		handles[id] = handle
	}
	if _, err := handles[Kept].SendSignal(ctx, "keep", nil); err != nil {
		return err
	}
	for _, id := range []string{Kept, Refunded} {
		outcome, err := handles[id].Result(ctx)
		if err != nil {
			return err
		}
		report(id, outcome)
	}
	report(Waiting, `waits up to 14 days for the signal "keep" or "return"`)
	return nil
}

func process(flow *client.Flow, o order) (string, error) {
	charge := service(400*time.Millisecond, fmt.Sprintf("%d EUR charged", o.Euros))
	if _, err := client.RunStep(flow, "charge", charge); err != nil {
		return "", err
	}
	failure := deliver(flow, o)
	if failure == nil {
		return "shipped, and kept by the customer", nil
	}
	refund := service(350*time.Millisecond, fmt.Sprintf("%d EUR refunded", o.Euros))
	if _, err := client.RunStep(flow, "refund", refund, client.NotCancellable()); err != nil {
		return "", err
	}
	if errors.Is(failure, client.ErrCancelled) {
		return "", failure
	}
	return "refunded, because " + reason(failure), nil
}

func reason(failure error) string {
	if step, ok := errors.AsType[*client.StepError](failure); ok {
		return step.Message
	}
	return failure.Error()
}

// deliver returns an error unless the customer receives the goods and keeps them.
func deliver(flow *client.Flow, o order) error {
	parcels, err := packTask.RunChildren(flow, "pack", o.Items)
	for _, parcel := range parcels {
		err = errors.Join(err, parcel.Err)
	}
	if err != nil {
		return err
	}
	if err := flow.Sleep("pickup", 500*time.Millisecond); err != nil {
		return err
	}
	if _, err := client.RunStep(flow, "ship", o.ship, client.StepAttempts(3)); err != nil {
		return err
	}
	reply, _, err := client.Receive[any](flow, returnPeriod, "keep", "return")
	if reply.Name == "return" {
		return errors.New("the customer has returned the goods")
	}
	return err
}

func pack(ctx context.Context, item string) (string, error) {
	if _, err := client.Step(ctx, "pick", service(150*time.Millisecond, item)); err != nil {
		return "", err
	}
	return client.Step(ctx, "wrap", service(150*time.Millisecond, "parcel with a "+item))
}

func (o order) ship(ctx context.Context) (string, error) {
	receipt, err := service(200*time.Millisecond, "sent to "+o.City)(ctx)
	if err == nil && o.City == unknownCity {
		return "", fmt.Errorf("no carrier serves %s", o.City)
	}
	return receipt, err
}

// service returns a step that responds after a delay.
func service(delay time.Duration, response string) func(context.Context) (string, error) {
	return func(ctx context.Context) (string, error) {
		select {
		case <-time.After(delay):
			return response, nil
		case <-ctx.Done():
			return "", ctx.Err()
		}
	}
}
