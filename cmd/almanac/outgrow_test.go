package main

import (
	"context"
	"os"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/almanacdb/almanac/client"
)

// The manual's command must count every job that still needs the old queue's workers.
func TestManualServesOutgrownQueueUntilItIsEmpty(t *testing.T) {
	t.Parallel()
	page, err := os.ReadFile("../../docs/operating/jobs.md")
	if err != nil {
		t.Fatal(err)
	}
	command := regexp.MustCompile("(?s)## Outgrow a queue.*?```sh\n *almanac(.*?)```").FindStringSubmatch(string(page))[1]
	s := newShell(t)
	c := s.node().Client()
	count := func() string { return strings.Fields(s.ok(strings.Fields(command)...))[0] }
	oldSend := client.NewTask[string, string](client.NewQueue("mail", client.QueueOptions{}), "send", client.TaskOptions{})
	wide := client.NewQueue("mail2", client.QueueOptions{Partitions: 64})
	newSend := client.NewTask[string, string](wide, "send", client.TaskOptions{})
	enqueue := func(task client.Task[string, string], text string) client.Handle[string] {
		handle, err := task.Enqueue(t.Context(), c, text)
		if err != nil {
			t.Fatal(err)
		}
		return handle
	}
	reminder := enqueue(oldSend.Using(client.EnqueueOptions{Delay: time.Hour}), "reminder")
	handles := map[string]client.Handle[string]{"old": enqueue(oldSend, "old"), "new": enqueue(newSend, "new")}
	s.want(count(), "2")

	send := func(_ context.Context, text string) (string, error) { return text, nil }
	served := make(chan error, 1)
	go func() {
		served <- c.Serve(t.Context(), client.ServeOptions{}, oldSend.Handler(send), newSend.Handler(send))
	}()
	t.Cleanup(func() { <-served })
	for want, handle := range handles {
		got, err := handle.Result(t.Context())
		if err != nil || got != want {
			t.Fatalf("the %s job returns %q, %v", want, got, err)
		}
	}
	s.want(count(), "1")
	if _, err := reminder.Cancel(t.Context()); err != nil {
		t.Fatal(err)
	}
	s.want(count(), "0")
}
