package node

import (
	"context"
	"fmt"
	"strings"
	"testing"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/test/poll"
)

// A node with 128 MiB allows 32 subscriptions on a connection, and 112 in all.
func TestWorkerServesManyQueuesOrFailsWithTheLimit(t *testing.T) {
	t.Parallel()
	n, ctx := start(t, testOptions(t.TempDir())), poll.Context(t, 2*time.Minute)
	var tasks []client.Task[int, int]
	var handlers []client.TaskHandler
	for i := range 40 {
		queue := client.NewQueue(fmt.Sprint("tenant-", i), client.QueueOptions{Partitions: 1})
		tasks = append(tasks, client.NewTask[int, int](queue, "t", client.TaskOptions{}))
		handlers = append(handlers, tasks[i].Handler(func(context.Context, int) (int, error) { return i, nil }))
	}
	c := connect(t, n)
	serving, cancel := context.WithCancel(ctx)
	defer cancel()
	served := make(chan error, 1)
	go func() { served <- c.Serve(serving, client.ServeOptions{}, handlers...) }()
	job, err := tasks[39].Enqueue(ctx, c, 0)
	if err != nil {
		t.Fatal(err)
	}
	if got, err := job.Result(ctx); got != 39 || err != nil {
		t.Fatalf("the last queue's job has returned %d, %v", got, err)
	}

	for range 112 - 40 - 3 {
		s, err := c.Events.Subscribe(ctx, client.SubscribeOptions{Topic: "tenant-0", Group: "other"})
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { _ = s.Close(context.Background()) })
	}
	put(t, connect(t, n), "other clients", "still work")
	impatient := switchboard{}.open(t, func(string, string) {}, n.Address())
	err = impatient.Serve(ctx, client.ServeOptions{}, handlers...)
	for _, want := range []string{"only 3 of the worker's 40 queues", "limit of 112 subscriptions"} {
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("the error lacks %q: %v", want, err)
		}
	}
	cancel()
	if err := <-served; err != nil {
		t.Error(err)
	}
}

func TestReceiveAnyKeepsThePriorityOfOverThousandGroups(t *testing.T) {
	t.Parallel()
	c := startHTTP(t)
	c.ok("Events/CreateTopic", `{"name":"empty","partitions":1}`, nil)
	c.ok("Events/Publish", `{"topic":"t","events":[{}]}`, nil)
	var sources []string
	for i := range 20 { // After the first few, the poll asks several at once.
		sources = append(sources, fmt.Sprintf(`{"topic":"empty","group":"g%d"}`, i))
	}
	for i := range 2 {
		sources = append(sources, fmt.Sprintf(`{"topic":"t","group":"g%d"}`, i))
	}
	for i := range sources {
		c.ok("Groups/Create", sources[i], nil)
	}
	for i := range 1000 {
		sources = append(sources, fmt.Sprintf(`{"topic":"missing","group":"g%d"}`, i))
	}
	var got almanacv1.ReceiveAnyResponse
	c.ok("Events/ReceiveAny", `{"sources":[`+strings.Join(sources, ",")+`]}`, &got)
	if summary := summarizeResults(&got); !strings.HasPrefix(summary, "20:1 22:0") {
		t.Errorf("the results begin with %.100s", summary)
	}
}
