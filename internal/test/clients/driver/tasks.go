package main

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"github.com/almanacdb/almanac/client"
)

type none = struct{}

// tasks holds the declarations that the programs "serve" and "enqueue" share.
type tasks struct {
	c          *client.Client
	double     client.Task[int, int]
	sum        client.Workflow[[]int, int]
	greet      client.Workflow[none, string]
	fail, tick client.Task[none, none]
}

func (d *driver) tasks() *tasks {
	queue := client.NewQueue(d.Name, client.QueueOptions{})
	yearly := client.TaskOptions{Cron: "0 0 1 1 *", TimeZone: "Europe/Berlin", NoOverlap: true}
	return &tasks{
		c:      d.c,
		double: client.NewTask[int, int](queue, "double", client.TaskOptions{}),
		sum:    client.NewWorkflow[[]int, int](queue, "sum", client.TaskOptions{}),
		greet:  client.NewWorkflow[none, string](queue, "greet", client.TaskOptions{}),
		fail:   client.NewTask[none, none](queue, "fail", client.TaskOptions{Attempts: 2}),
		tick:   client.NewTask[none, none](queue, "tick", yearly),
	}
}

func (d *driver) serve(ctx context.Context) error {
	t := d.tasks()
	fmt.Println("serving")
	return d.c.Serve(ctx, client.ServeOptions{Concurrency: concurrency},
		t.double.Handler(func(_ context.Context, n int) (int, error) { return 2 * n, nil }),
		t.sum.Handler(func(flow *client.Flow, numbers []int) (sum int, err error) {
			parts, err := t.double.RunChildren(flow, "parts", numbers)
			for _, part := range parts {
				sum += part.Value
			}
			return sum, err
		}),
		t.greet.Handler(func(flow *client.Flow, _ none) (string, error) {
			name, _, err := client.Receive[string](flow, 0, "name")
			return "hello " + name.Value, err
		}),
		t.fail.Handler(func(ctx context.Context, _ none) (none, error) {
			return client.Step(ctx, "charge", func(context.Context) (none, error) {
				return none{}, errors.New("declined")
			})
		}),
		t.tick.Handler(func(context.Context, none) (none, error) { return none{}, nil }),
	)
}

func (d *driver) enqueue(ctx context.Context) error {
	t := d.tasks()
	for _, part := range []func(context.Context) error{
		t.enqueueTwice, t.enqueueAll, t.enqueueParent, t.enqueueAndSignal, t.enqueueFailure, t.enqueueAndCancel,
	} {
		if err := part(ctx); err != nil {
			return err
		}
	}
	return nil
}

func (t *tasks) enqueueTwice(ctx context.Context) (err error) {
	var handle client.Handle[int]
	for _, n := range []int{21, 0} {
		handle, err = t.double.Using(client.EnqueueOptions{ID: "a/b c"}).Enqueue(ctx, t.c, n)
		if err != nil {
			return err
		}
		fmt.Println("got handle", handle, handle.Duplicate())
	}
	return report(ctx, "double", handle)
}

func (t *tasks) enqueueAll(ctx context.Context) error {
	handles, err := t.double.EnqueueAll(ctx, t.c, []int{1, 2, 3})
	if err != nil {
		return err
	}
	return report(ctx, "all", handles...)
}

func (t *tasks) enqueueParent(ctx context.Context) error {
	handle, err := t.sum.Enqueue(ctx, t.c, []int{1, 2, 3})
	if err != nil {
		return err
	}
	return report(ctx, "sum", handle)
}

func (t *tasks) enqueueAndSignal(ctx context.Context) error {
	handle, err := t.greet.Enqueue(ctx, t.c, none{})
	if err != nil {
		return err
	}
	if _, err := handle.SendSignal(ctx, "name", "Ada"); err != nil {
		return err
	}
	return report(ctx, "greet", handle)
}

func (t *tasks) enqueueFailure(ctx context.Context) error {
	handle, err := t.fail.Using(client.EnqueueOptions{ID: "fail"}).Enqueue(ctx, t.c, none{})
	if err != nil {
		return err
	}
	return report(ctx, "fail", handle)
}

func (t *tasks) enqueueAndCancel(ctx context.Context) error {
	handle, err := t.double.Using(client.EnqueueOptions{Delay: time.Hour}).Enqueue(ctx, t.c, 1)
	if err != nil {
		return err
	}
	if _, err := handle.Cancel(ctx); err != nil {
		return err
	}
	return report(ctx, "cancel", handle)
}

// report prints the result of each job, or its state if it has ended without one.
func report[R any](ctx context.Context, label string, handles ...client.Handle[R]) error {
	words := []any{"got", label}
	for _, handle := range handles {
		result, err := handle.Result(ctx)
		switch ended, ok := errors.AsType[*client.JobError](err); {
		case ok:
			words = append(words, strings.ToLower(strings.TrimPrefix(ended.Status.String(), "JOB_STATUS_")))
		case err != nil:
			return err
		default:
			words = append(words, result)
		}
	}
	fmt.Println(words...)
	return nil
}

func (d *driver) priorities(ctx context.Context) error {
	nap := func(queue string) client.TaskHandler {
		task := client.NewTask[int, none](client.NewQueue(queue, client.QueueOptions{}), "nap", client.TaskOptions{})
		return task.Handler(func(ctx context.Context, ms int) (none, error) {
			fmt.Println("start", client.EventOf(ctx).MessageID)
			<-time.After(time.Duration(ms) * time.Millisecond)
			return none{}, nil
		})
	}
	return d.c.Serve(ctx, client.ServeOptions{Concurrency: 1}, nap(d.Name), nap(d.Name+"-low"))
}
