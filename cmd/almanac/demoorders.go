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
	demoOrders   = 500 // far more than a node can commit until it is killed
)

var errPartialOrder = errors.New("half of order")

// commitFirstOrder commits the first order.
func (d *demo) commitFirstOrder(ctx context.Context) error {
	d.title("Commit an order: a key, a receipt and a reminder change together, or not at all")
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
		err = errors.New("a committed order is not paid")
	}
	return err
}

// pay commits an order.
func (d *demo) pay(ctx context.Context, c *client.Client, order int) error {
	_, err := c.Update(ctx, func(tx *client.Tx) error {
		if err := tx.Put(fmt.Appendf(nil, "orders/%d", order), []byte("paid")); err != nil {
			return err
		}
		if err := tx.Publish(demoReceipts,
			client.NewEvent{MessageID: fmt.Sprintf("order-%d", order), Payload: []byte("thank you")}); err != nil {
			return err
		}
		return tx.CancelIfPending(demoTopic, client.EventRef{MessageID: fmt.Sprintf("pay-%d", order)})
	})
	return err
}

// checkOrder shows what became of an order, and fails if that is only half of it.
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
		err = fmt.Errorf("%w %d is done: paid %v, receipt %v, reminder %v", errPartialOrder, order, paid, receipt, reminder)
	case paid:
		d.printf("   order %d is paid, its receipt is published, and the reminder to pay is cancelled", order)
	default:
		d.printf("   order %d is not paid, has no receipt, and the reminder to pay is still to come", order)
	}
	return paid, err
}

// killDuringOrders kills the node at an address while it commits one order after the other, and shows
// what became of the one amid which it died.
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
	<-time.After(rand.N(5 * time.Millisecond)) // as long as a commit takes, so that the node dies at any point of one
	if err := kill(); err != nil {
		return err
	}
	stop()
	<-ended
	d.printf("   It was committing orders, each with a receipt and a cancelled reminder. The last one:")
	// Another node may still be committing it, between one look and the next. A half that is there
	// for good is a fault.
	for end := time.Now().Add(5 * time.Second); ; {
		if _, err = d.checkOrder(ctx, order); !errors.Is(err, errPartialOrder) || time.Now().After(end) {
			return err
		}
		<-time.After(100 * time.Millisecond)
	}
}
