package client

import (
	"context"
	"strings"
	"sync"
	"testing"
	"time"
)

func TestUniqueIsCheckedBeforeAnythingIsSent(t *testing.T) {
	c, _ := startUniqueTest(t)
	task := NewTask[int, int](NewQueue("missing", QueueOptions{}), "task", TaskOptions{})
	want := func(err error, part string) {
		t.Helper()
		if ReasonOf(err) != ReasonInvalid || !strings.Contains(err.Error(), part) {
			t.Errorf("got %v, want an invalid argument with %q", err, part)
		}
	}
	for part, e := range map[string]NewEvent{
		"needs an ID":        {Unique: UniqueWhileUnfinished},
		"Unique and Replace": {Unique: UniqueWhileUnfinished, MessageID: "a", Replace: true},
		"unknown value 2":    {Unique: 2, MessageID: "a"},
	} {
		_, err := c.Events.Publish(t.Context(), "t", NewEvent{}, e)
		want(err, part)
		want(c.Events.Publisher("t", PublisherOptions{}).Publish(t.Context(), e, nil), part)
		_, err = c.Update(t.Context(), func(tx *Tx) error { return tx.Publish("t", e) })
		want(err, part)
		_, err = task.Using(EnqueueOptions{ID: e.MessageID, Replace: e.Replace, Unique: e.Unique}).Enqueue(t.Context(), c, 0)
		want(err, part)
	}
	outbox := func(context.Context, string, ...any) error {
		t.Error("the client has written to the outbox")
		return nil
	}
	_, err := task.Using(EnqueueOptions{ID: "a", Unique: UniqueWhileUnfinished, Database: outbox}).Enqueue(t.Context(), c, 0)
	want(err, "replay of the outbox")
	_, err = c.Events.DescribeTopic(t.Context(), "missing")
	wantReason(t, err, ReasonNotFound)
}

// The fake server has no feature level, and would ignore the option.
func TestUniqueIsNotSentBelowItsLevel(t *testing.T) {
	c, countEvents := startUniqueTest(t)
	unique := NewEvent{MessageID: "a", Unique: UniqueWhileUnfinished}
	for _, size := range []int{0, 65 << 10} { // A large event takes a unary call.
		unique.Payload = make([]byte, size)
		_, err := c.Events.Publish(t.Context(), "t", unique)
		wantReason(t, err, ReasonUnimplemented)
		_, err = c.Update(t.Context(), func(tx *Tx) error { return tx.Publish("t", unique) })
		wantReason(t, err, ReasonUnimplemented)
	}
	if n := countEvents(); n != 0 {
		t.Errorf("the topic has %d events", n)
	}
}

func TestUniqueBelowItsLevelFailsNoOtherEvent(t *testing.T) {
	c, countEvents := startUniqueTest(t)
	unique := NewEvent{MessageID: "a", Unique: UniqueWhileUnfinished}
	// The batch stays open until the large event fills it.
	p := c.Events.Publisher("t", PublisherOptions{InFlight: 1, Linger: time.Hour, BatchBytes: 1000})
	wantReason(t, p.Publish(t.Context(), NewEvent{}, nil), "")
	wantReason(t, p.Publish(t.Context(), unique, nil), ReasonUnimplemented)
	wantReason(t, p.Publish(t.Context(), NewEvent{Payload: make([]byte, 1000)}, nil), "")
	wantReason(t, p.Flush(t.Context()), "")

	// Concurrent calls share a stream.
	const calls = 50
	var callers sync.WaitGroup
	for range calls {
		callers.Go(func() { _, _ = c.Events.Publish(t.Context(), "t", unique) })
		callers.Go(func() { _, _ = c.Events.Publish(t.Context(), "t", NewEvent{}) })
	}
	callers.Wait()
	if n := countEvents(); n != 2+calls {
		t.Errorf("the topic has %d events, want %d", n, 2+calls)
	}
}

// startUniqueTest returns a client of a fake server with the empty topic "t".
func startUniqueTest(t *testing.T) (_ *Client, countEvents func() int) {
	_, c := start(t)
	must[Topic](t)(c.Events.CreateTopic(t.Context(), "t", TopicOptions{}))
	return c, func() (n int) {
		for _, err := range c.Events.List(t.Context(), "t", EventFilter{Due: true}, 0) {
			wantReason(t, err, "")
			n++
		}
		return n
	}
}
