//go:build e2e

package e2e

import (
	"context"
	"errors"
	"net/url"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/test/poll"
)

var orderWorkflow = client.NewWorkflow[drillOrder, string](shopQueue, "order", client.TaskOptions{})

const (
	// paymentTimeout must leave the drill the time to take a backup and to pay.
	paymentTimeout = 30 * time.Second
	// billedOrder is the order that the workflow "bill" places after the backup. A replay cannot
	// bring it back, so its payment fails until that workflow has run again.
	billedOrder = "billed order"

	shipped = "shipped"
	unpaid  = "unpaid"
)

type drillOrder struct {
	ID      string
	Timeout time.Duration // 0 means none
}

func (s *drillShop) order(flow *client.Flow, o drillOrder) (string, error) {
	_, paid, err := client.Receive[bool](flow, o.Timeout, "paid")
	if err != nil || !paid {
		return unpaid, err
	}
	charge := func(ctx context.Context) (string, error) { return s.callBank(ctx, o.ID) }
	_, err = client.RunStep(flow, "charge", charge)
	return shipped, err
}

// drillOrders places, pays and cancels orders through PostgreSQL.
type drillOrders struct {
	*drillShop
	db client.Database
	// lastTimeout is a time by which the timeout of each order has passed.
	lastTimeout time.Time
}

func (o *drillOrders) check(err error) {
	o.t.Helper()
	if err != nil {
		o.t.Fatal(err)
	}
}

func (o *drillOrders) handle(id string) client.Handle[string] {
	o.t.Helper()
	h, err := client.ParseHandle[string](o.client, shopQueue.Name()+"/"+url.PathEscape(id))
	o.check(err)
	return h
}

// place returns when the orders wait for their payments.
func (o *drillOrders) place(ids ...string) {
	o.t.Helper()
	for _, id := range ids {
		workflow := orderWorkflow.Using(client.EnqueueOptions{ID: id, Database: o.db})
		_, err := workflow.Enqueue(o.t.Context(), o.client, drillOrder{ID: id, Timeout: paymentTimeout})
		o.check(err)
	}
	for _, id := range ids {
		o.awaitStatus(id, almanacv1.JobStatus_JOB_STATUS_SNOOZED)
	}
	o.lastTimeout = time.Now().Add(paymentTimeout)
}

func (o *drillOrders) pay(ids ...string) {
	o.t.Helper()
	for _, id := range ids {
		o.check(o.handle(id).SendSignalIn(o.t.Context(), o.db, "paid", true))
	}
}

func (o *drillOrders) cancel(ids ...string) {
	o.t.Helper()
	for _, id := range ids {
		o.check(o.handle(id).CancelIn(o.t.Context(), o.db))
	}
}

func (o *drillOrders) awaitStatus(id string, want almanacv1.JobStatus) {
	o.t.Helper()
	poll.Until(o.t, time.Minute, id+" to be "+want.String(), func(ctx context.Context) error {
		record, err := o.handle(id).Describe(ctx)
		if err == nil && record.Status != want {
			return errors.New(record.Status.String())
		}
		return err
	})
}

func (o *drillOrders) awaitTimeouts() {
	o.t.Helper()
	poll.Until(o.t, paymentTimeout, "the timeouts", func(context.Context) bool { return time.Now().Before(o.lastTimeout) })
}

func (o *drillOrders) wantResult(want string, ids ...string) {
	o.t.Helper()
	for _, id := range ids {
		if got, err := o.handle(id).Result(poll.Context(o.t, time.Minute)); got != want || err != nil {
			o.t.Errorf("%s has ended as %q, want %q: %v", id, got, want, err)
		}
	}
}

func (o *drillOrders) wantCancelled(ids ...string) {
	o.t.Helper()
	for _, id := range ids {
		o.awaitStatus(id, almanacv1.JobStatus_JOB_STATUS_CANCELLED)
		if keys := o.keysOf(id); len(keys) > 0 {
			o.t.Errorf("%s was charged with the keys %q", id, keys)
		}
	}
}
