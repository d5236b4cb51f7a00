package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"time"

	"github.com/almanacdb/almanac/client"
)

const (
	demoReceipts = "receipts"
	demoOrders   = 500 // enough orders that the node is still committing them when the demo kills it
)

var errPartialOrder = errors.New("atomicity is violated: order")

// commitFirstOrder schedules a payment reminder for every order, and commits order 1.
func (d *demo) commitFirstOrder(ctx context.Context) error {
	d.title("Commit an order in one transaction: write a key, publish a receipt and cancel a reminder")
	if _, err := d.client.Events.CreateTopic(ctx, demoReceipts, client.TopicOptions{IfNotExists: true}); err != nil {
		return err
	}
	reminders := make([]client.NewEvent, demoOrders)
	for i := range reminders {
		reminders[i] = client.NewEvent{
			MessageID: fmt.Sprintf("pay-%d", i+1), Payload: []byte("please pay"), Delay: time.Hour,
		}
	}
	if _, err := d.client.Events.Publish(ctx, demoTopic, reminders...); err != nil {
		return err
	}
	if err := d.pay(ctx, d.client, 1); err != nil {
		return err
	}
	paid, err := d.checkOrder(ctx, 1)
	if err == nil && !paid {
		err = errors.New("the committed order is not marked as paid")
	}
	return err
}

// pay processes one order in a single transaction. The transaction marks the order as paid,
// publishes a receipt and cancels the payment reminder.
func (d *demo) pay(ctx context.Context, c *client.Client, order int) error {
	_, err := c.Update(ctx, func(tx *client.Tx) error {
		if err := tx.Put(fmt.Appendf(nil, "orders/%d", order), []byte("paid")); err != nil {
			return err
		}
		if err := tx.Publish(demoReceipts,
			client.NewEvent{MessageID: fmt.Sprintf("order-%d", order), Payload: []byte("thank you")}); err != nil {
			return err
		}
		return tx.CancelIfUnfinished(demoTopic, client.EventRef{MessageID: fmt.Sprintf("pay-%d", order)})
	})
	return err
}

// checkOrder prints the state of an order and reports whether it is paid. It returns
// errPartialOrder if only some effects of the order's transaction are visible.
func (d *demo) checkOrder(ctx context.Context, order int) (bool, error) {
	kv, err := d.client.KV.Get(ctx, fmt.Appendf(nil, "orders/%d", order))
	if err != nil {
		return false, err
	}
	exists := func(topic, id string) bool {
		_, _, failed := d.client.Events.Get(ctx, topic, client.EventRef{MessageID: id})
		if client.ReasonOf(failed) != client.ReasonNotFound {
			err = errors.Join(err, failed)
		}
		return failed == nil
	}
	receipt, reminder := exists(demoReceipts, fmt.Sprintf("order-%d", order)), exists(demoTopic,
		fmt.Sprintf("pay-%d", order))
	paid := kv != nil
	switch {
	case err != nil:
	case paid != receipt || paid == reminder:
		err = fmt.Errorf("%w %d is only partly committed: paid %v, receipt %v, reminder %v",
			errPartialOrder, order, paid, receipt, reminder)
	case paid:
		d.printf("   order %d is paid, its receipt is published, and the reminder to pay is cancelled", order)
	default:
		d.printf("   order %d is not paid, has no receipt, and the reminder to pay is still pending", order)
	}
	return paid, err
}

// killDuringOrders commits a series of orders through the node at the given address. While one
// commit is in progress, it calls the callback `kill`. It then checks that the interrupted order
// was committed completely or not at all.
func (d *demo) killDuringOrders(ctx context.Context, address string, kill func() error) error {
	c, err := d.dial(ctx, d.Options([]string{address}))
	if err != nil {
		return err
	}
	defer func() { _ = c.Close() }()
	paying, stop := context.WithCancel(ctx)
	defer stop()
	order, some, ended := 2, make(chan struct{}), make(chan error, 1)
	go func() {
		for {
			if err := d.pay(paying, c, order); err != nil {
				ended <- err
				return
			}
			if order++; order == 5 {
				close(some)
			}
		}
	}()
	select {
	case <-some:
	case err := <-ended:
		return err
	}
	// Wait for a random time, up to about the duration of one commit, so that the kill can hit any
	// phase of the commit.
	<-time.After(rand.N(5 * time.Millisecond))
	if err := kill(); err != nil {
		return err
	}
	stop()
	<-ended
	d.printf("   The node was committing orders, each with a receipt and a cancelled reminder. The last one:")
	// checkOrder makes several separate reads. If another node completes the transaction between
	// two of them, the order briefly appears to be partly committed. Report an error only if it
	// stays that way.
	for end := time.Now().Add(5 * time.Second); ; {
		if _, err = d.checkOrder(ctx, order); !errors.Is(err, errPartialOrder) || time.Now().After(end) {
			return err
		}
		<-time.After(100 * time.Millisecond)
	}
}
