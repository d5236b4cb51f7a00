package almanactest_test

import (
	"context"
	"testing"
	"time"

	"github.com/almanacdb/almanac/client"
)

// README.md shows the following variables, and the bodies of the functions. A test in
// internal/test/lint checks that the page and this file match.

var reminders = client.NewQueue("reminders", client.QueueOptions{})
var remind = client.NewTask[int, string](reminders, "remind", client.TaskOptions{})

func placeOrder(ctx context.Context, c *client.Client) error {
	_, err := c.Update(ctx, func(tx *client.Tx) error {
		tx.Put([]byte("orders/17"), []byte("open"))
		_, err := remind.Using(client.EnqueueOptions{Tx: tx, ID: "pay-17", Delay: 24 * time.Hour}).Enqueue(ctx, c, 17)
		return err
	})
	return err
}

func payOrder(ctx context.Context, c *client.Client) error {
	_, err := c.Update(ctx, func(tx *client.Tx) error {
		tx.Put([]byte("orders/17"), []byte("paid"))
		return tx.CancelIfUnfinished("reminders", client.EventRef{MessageID: "pay-17"})
	})
	return err
}

func TestReadmeExampleRemindsOfUnpaidOrder(t *testing.T) {
	f := startFlow(t, nil, "reminders")
	sub := f.join("reminders")
	f.check(nil, placeOrder(f.ctx, f.Client))
	f.wantNothingMore(sub, "reminders")
	f.server.Advance(24 * time.Hour)
	if e := f.next(sub); e.MessageID != "pay-17" {
		t.Errorf("the worker received %q", e.MessageID)
	}
}

func TestReadmeExampleCancelsReminderOfPaidOrder(t *testing.T) {
	f := startFlow(t, nil, "reminders")
	sub := f.join("reminders")
	f.check(nil, placeOrder(f.ctx, f.Client))
	f.check(nil, payOrder(f.ctx, f.Client))
	f.server.Advance(24 * time.Hour)
	f.wantNothingMore(sub, "reminders")
}
