package client_test

import (
	"context"
	"fmt"
	"time"

	clientv3 "go.etcd.io/etcd/client/v3"

	"github.com/almanacdb/almanac/client"
)

// docs/developing/go-client.md shows the bodies of the following functions. A test in
// internal/test/lint checks that the page and this file match.

func connectAndRun(ctx context.Context) error {
	c, err := client.Open(ctx, client.Options{Endpoints: []string{"127.0.0.1:7400"}})
	if err != nil {
		return err
	}
	defer c.Close()

	if err := writeAndReadKeys(ctx, c); err != nil {
		return err
	}
	if err := publishReminder(ctx, c); err != nil {
		return err
	}
	if err := receiveReminder(ctx, c); err != nil {
		return err
	}
	return workOnReminders(ctx, c)
}

var (
	mail    = client.NewQueue("mail", client.QueueOptions{Rate: 100})
	welcome = client.NewTask[int, string](mail, "welcome", client.TaskOptions{Attempts: 10, Timeout: time.Minute})
)

func serveMail(ctx context.Context, c *client.Client) error {
	send := welcome.Handler(func(ctx context.Context, user int) (string, error) {
		return fmt.Sprint("welcomed user ", user), nil // an error retries the job
	})
	return c.Serve(ctx, client.ServeOptions{Concurrency: 20}, send)
}

func welcomeUser(ctx context.Context, c *client.Client) error {
	handle, err := welcome.Using(client.EnqueueOptions{Delay: time.Second}).Enqueue(ctx, c, 17)
	if err != nil {
		return err
	}
	text, err := handle.Result(ctx)
	fmt.Println(text) // welcomed user 17
	return err
}

func cancelJobsOfKey(ctx context.Context, c *client.Client) error {
	waiting := mail.Jobs(client.StatusPending, client.StatusReady).WithKey("ada")
	result, err := waiting.Cancel(ctx, c) // or List, Count, Retry, Delete, ForceCancel
	fmt.Println(result.Changed, "jobs were cancelled")
	return err
}

var (
	shop     = client.NewQueue("shop", client.QueueOptions{})
	purchase = client.NewWorkflow[string, string](shop, "purchase", client.TaskOptions{})
)

func runPurchase(flow *client.Flow, id string) (string, error) {
	payment, err := client.RunStep(flow, "charge", func(ctx context.Context) (string, error) {
		return charge(ctx, id, client.IdempotencyKey(ctx))
	})
	if err != nil {
		return "", err
	}
	_, err = client.RunStep(flow, "ship", func(ctx context.Context) (string, error) {
		return ship(ctx, id)
	}, client.StepAttempts(5), client.StepTimeout(30*time.Second))
	if err != nil { // a *client.StepError or client.ErrCancelled
		_, refundErr := client.RunStep(flow, "refund", func(ctx context.Context) (any, error) {
			return nil, refund(ctx, payment)
		}, client.NotCancellable())
		if refundErr != nil {
			return "", refundErr // makes the job dead, so that you can retry the refund
		}
		return "", err
	}
	reply, received, err := client.Receive[any](flow, 7*24*time.Hour, "keep", "return")
	if !received {
		return "keep", err
	}
	return reply.Name, err
}

var counter = client.NewWorkflow[int, int](shop, "counter", client.TaskOptions{})

func runCounter(flow *client.Flow, total int) (int, error) {
	for range 100 {
		signal, _, err := client.Receive[int](flow, 0, "add", "stop")
		if err != nil || signal.Name == "stop" {
			return total, err
		}
		total += signal.Value
	}
	return counter.Restart(flow, total)
}

func bookTrip(flow *client.Flow, _ string) (string, error) {
	var flight, hotel string
	err := flow.All(
		client.NewStep("flight", &flight, bookFlight),
		client.NewStep("hotel", &hotel, bookHotel),
	)
	return flight + hotel, err
}

// These stand for other services.
var (
	charge                func(ctx context.Context, id, key string) (string, error)
	ship                  func(ctx context.Context, id string) (string, error)
	refund                func(ctx context.Context, payment string) error
	bookFlight, bookHotel func(context.Context) (string, error)
)

var _, _, _ = purchase.Handler(runPurchase), purchase.Handler(bookTrip), counter.Handler(runCounter)

func writeAndReadKeys(ctx context.Context, c *client.Client) error {
	key := []byte("users/ada")
	first, err := c.KV.Put(ctx, key, []byte("balance 100")) // returns the revision of the write
	if err != nil {
		return err
	}
	// Compare-and-swap: this write fails with compare_failed if the key has changed since first.
	if _, err := c.KV.CompareAndPut(ctx, key, []byte("balance 90"), first); err != nil {
		return err
	}
	old, err := c.KV.Get(ctx, key, client.At(first)) // without At, Get reads the current version
	if err != nil {
		return err
	}
	fmt.Printf("%s\n", old.Value) // balance 100

	// Scan reads any number of keys at one revision.
	for kv, err := range c.KV.Scan(ctx, client.Prefix([]byte("users/")), client.ScanOptions{}) {
		if err != nil {
			return err
		}
		fmt.Printf("%s: %s\n", kv.Key, kv.Value)
	}
	return nil
}

func publishReminder(ctx context.Context, c *client.Client) error {
	if _, err := c.Events.CreateTopic(ctx, "reminders", client.TopicOptions{IfNotExists: true}); err != nil {
		return err
	}
	_, err := c.Events.Publish(ctx, "reminders", client.NewEvent{
		Payload:   []byte("call Ada"),
		MessageID: "ada-1", // a second publish with this ID is ignored as a duplicate
		Due:       time.Now().Add(2 * time.Second),
	})
	return err
}

func receiveReminder(ctx context.Context, c *client.Client) error {
	sub, err := c.Events.Subscribe(ctx, client.SubscribeOptions{Topic: "reminders", Group: "callers"})
	if err != nil {
		return err
	}
	event, err := sub.Next(ctx) // blocks until an event is due
	if err != nil {
		return err
	}
	fmt.Printf("%s, %v late\n", event.Payload, event.Lateness())
	if err := sub.Ack(event); err != nil { // without an ack, the event is redelivered
		return err
	}
	return sub.Close(ctx) // waits until the ack is committed
}

func workOnReminders(ctx context.Context, c *client.Client) error {
	o := client.WorkOptions{Concurrency: 20}
	o.Topic, o.Group = "reminders", "callers"
	return c.Events.Work(ctx, o, func(ctx context.Context, event *client.Event) error {
		if time.Now().Hour() < 8 {
			return client.Snooze(time.Hour) // runs again later, and does not count as a failure
		}
		_, err := fmt.Printf("%s\n", event.Payload)
		return err // nil acks the event, and an error nacks it
	})
}

func compareAndSwapWithEtcd(ctx context.Context) error {
	c, err := clientv3.New(clientv3.Config{Endpoints: []string{"127.0.0.1:7400"}, DialTimeout: 5 * time.Second})
	if err != nil {
		return err
	}
	defer c.Close()
	resp, err := c.Txn(ctx).
		If(clientv3.Compare(clientv3.CreateRevision("leader"), "=", 0)).
		Then(clientv3.OpPut("leader", "me")).
		Else(clientv3.OpGet("leader")).
		Commit()
	if err != nil {
		return err
	}
	fmt.Println(resp.Succeeded, resp.Header.Revision)
	return nil
}

// These functions need a node on the default port, so the tests compile them but do not run them.
var _ = []any{connectAndRun, serveMail, welcomeUser, cancelJobsOfKey, compareAndSwapWithEtcd}
