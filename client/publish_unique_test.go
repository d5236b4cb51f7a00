package client

import (
	"context"
	"strings"
	"testing"
)

func TestUniqueIsCheckedBeforeAnythingIsSent(t *testing.T) {
	_, c := start(t)
	must[Topic](t)(c.Events.CreateTopic(t.Context(), "t", TopicOptions{}))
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
