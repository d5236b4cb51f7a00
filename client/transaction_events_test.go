package client

import (
	"context"
	"errors"
	"fmt"
	"slices"
	"strings"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
)

// topicWith creates a topic whose events have the given message IDs and are due after a delay.
func topicWith(t *testing.T, c *Client, topic string, delay time.Duration, ids ...string) {
	t.Helper()
	if _, err := c.Events.CreateTopic(t.Context(), topic, TopicOptions{IfNotExists: true}); err != nil {
		t.Fatal(err)
	}
	for _, id := range ids {
		if _, err := c.Events.Publish(t.Context(), topic,
			NewEvent{MessageID: id, Payload: []byte(id), Delay: delay}); err != nil {
			t.Fatal(err)
		}
	}
}

// ids returns the message IDs of a topic's pending events.
func ids(t *testing.T, c *Client, topic string) string {
	t.Helper()
	var list []string
	for e, err := range c.Events.List(t.Context(), topic, EventFilter{}, 0) {
		if err != nil {
			t.Fatal(err)
		}
		list = append(list, fmt.Sprintf("%s=%s", e.MessageID, e.Payload))
	}
	slices.Sort(list)
	return strings.Join(list, " ")
}

// A transaction applies its changes to keys and events atomically.
func TestUpdateChangesKeysAndEventsAtomically(t *testing.T) {
	_, c := start(t)
	topicWith(t, c, "reminders", time.Hour, "pay", "ship", "call")
	payload := []byte("new")
	order := func(cancel string) error {
		_, err := c.Update(t.Context(), func(tx *Tx) error {
			_ = tx.Put([]byte("order"), []byte("paid"))
			_ = tx.Publish("reminders")
			_ = tx.Publish("reminders", NewEvent{MessageID: "call", Payload: payload, Delay: time.Hour},
				NewEvent{MessageID: "thank", Payload: payload, Delay: time.Hour})
			copy(payload, "old") // the transaction has its copy
			_ = tx.Reschedule("reminders", EventRef{MessageID: "ship"},
				NewEvent{Delay: 2 * time.Hour, Payload: []byte("later")})
			_ = tx.Cancel("reminders", EventRef{MessageID: "pay"}, EventRef{MessageID: cancel})
			return nil
		})
		copy(payload, "new")
		return err
	}
	before := ids(t, c, "reminders")
	err := order("none")
	var e *Error
	if !errors.As(err, &e) || e.Reason != ReasonItemRefused ||
		*e.Refused != (Refusal{Call: 2, Event: 1, Answer: "not_found"}) {
		t.Errorf("a cancel of no event: %+v", err)
	}
	if kv, err := c.KV.Get(t.Context(), []byte("order")); kv != nil || err != nil || ids(t, c, "reminders") != before {
		t.Errorf("a refused transaction left %v, %v and %s", kv, err, ids(t, c, "reminders"))
	}
	if err := order("call"); err != nil {
		t.Fatal(err)
	}
	if got := ids(t, c, "reminders"); got != "ship=later thank=new" {
		t.Errorf("the topic has %s", got)
	}
}

func TestUpdateRejectsInvalidEventOperations(t *testing.T) {
	_, c := start(t)
	topicWith(t, c, "orders", 0, "1")
	subs := map[string]*Subscription{}
	for _, group := range []string{"mail", "stock"} {
		s, err := c.Events.Subscribe(t.Context(), SubscribeOptions{Topic: "orders", Group: group})
		if err != nil {
			t.Fatal(err)
		}
		defer func() { _ = s.Close(t.Context()) }()
		subs[group] = s
	}
	mail, err := subs["mail"].Next(t.Context())
	if err != nil {
		t.Fatal(err)
	}
	var ended *Tx
	for name, x := range map[string]struct {
		want Reason
		do   func(*Tx) error
	}{
		"ack of another subscription": {ReasonInvalid, func(tx *Tx) error { return tx.Ack(subs["stock"], mail) }},
		"negative delay": {ReasonInvalid, func(tx *Tx) error {
			return tx.Publish("orders", NewEvent{Delay: 1, Due: time.Now()})
		}},
		"topic that is no text": {ReasonInvalid, func(tx *Tx) error {
			return tx.Cancel("\xff", EventRef{MessageID: "1"})
		}},
		"id that is no text": {ReasonInvalid, func(tx *Tx) error {
			return tx.Reschedule("orders", EventRef{MessageID: "\xff"}, NewEvent{})
		}},
		"unknown topic": {ReasonNotFound, func(tx *Tx) error { return tx.Publish("none", NewEvent{}) }},
	} {
		if _, err := c.Update(t.Context(), func(tx *Tx) error {
			ended = tx
			_ = x.do(tx) // Update tells too
			return nil
		}); ReasonOf(err) != x.want {
			t.Errorf("%s: %v", name, err)
		}
	}
	for name, err := range map[string]error{
		"publish": ended.Publish("orders", NewEvent{}), "cancel": ended.Cancel("orders", EventRef{MessageID: "1"}),
		"move": ended.Reschedule("orders", EventRef{MessageID: "1"}, NewEvent{}), "ack": ended.Ack(subs["mail"], mail),
		"put": ended.Put([]byte("k"), nil), "delete": ended.Delete(t.Context(), Key([]byte("k"))),
	} {
		if ReasonOf(err) != ReasonClosed {
			t.Errorf("%s after the end: %v", name, err)
		}
	}
}

// The transactional effects of each event happen exactly once, even if group members crash while
// they hold events, commit responses are lost, and functions fail.
func TestConsumeCommitsEachEventExactlyOnce(t *testing.T) {
	s, c := start(t)
	const number = 200
	var names []string
	for n := range number {
		names = append(names, fmt.Sprintf("%03d", n))
	}
	topicWith(t, c, "orders", 0, names...)
	var mu sync.Mutex
	commits, failed := 0, false
	s.Faults.Lose = func(call *almanacv1.StreamCall) bool {
		mu.Lock()
		defer mu.Unlock()
		if call.GetCommit() != nil {
			commits++
		}
		return call.GetCommit() != nil && commits%5 == 0
	}
	ctx, stop := context.WithTimeout(t.Context(), time.Minute)
	defer stop()
	var members sync.WaitGroup
	for range 3 {
		members.Go(func() {
			for ctx.Err() == nil {
				sub, err := c.Events.Subscribe(ctx, SubscribeOptions{Topic: "orders", Group: "stock"})
				if err != nil {
					return
				}
				life, die := context.WithCancel(ctx)
				runs := 0
				if err := c.Events.Consume(life, sub, 7, func(tx *Tx, events []*Event) error {
					if runs++; runs == 4 {
						die()
					}
					for _, e := range events {
						kv, err := tx.Get(life, e.Payload)
						if err != nil {
							return err
						}
						if err := tx.Put(e.Payload, append(value(kv), 'x')); err != nil {
							return err
						}
					}
					mu.Lock()
					defer mu.Unlock()
					if !failed {
						failed = true
						return errors.New("the first one fails")
					}
					return nil
				}); err != nil {
					t.Errorf("Consume ended with %v", err)
				}
				die()
				_ = sub.Close(ctx)
			}
		})
	}
	for s.Acked("orders", "stock") < number && ctx.Err() == nil {
		<-time.After(time.Millisecond)
	}
	stop()
	members.Wait()
	found, err := c.KV.Range(t.Context(), Prefix(nil), RangeOptions{})
	if err != nil || len(found.KVs) != number {
		t.Fatalf("%d of %d events had an effect, %v", len(found.KVs), number, err)
	}
	for _, kv := range found.KVs {
		if string(kv.Value) != "x" {
			t.Errorf("event %s had the effect %s", kv.Key, kv.Value)
		}
	}
}

func value(kv *KeyValue) []byte {
	if kv == nil {
		return nil
	}
	return kv.Value
}

// A retry omits the events that another member has settled. The events of a function that fails are
// redelivered.
func TestConsumeOmitsSettledEvents(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, c := start(t)
		topicWith(t, c, "orders", 0, "a", "b", "c")
		sub := must[*Subscription](t)(c.Events.Subscribe(t.Context(),
			SubscribeOptions{Topic: "orders", Group: "stock"}))
		ctx, stop := context.WithCancel(t.Context())
		go func() {
			for s.Acked("orders", "stock") < 3 {
				<-time.After(time.Millisecond)
			}
			stop()
		}()
		var runs []string
		if err := c.Events.Consume(ctx, sub, 1, func(tx *Tx, events []*Event) error {
			e := events[0]
			runs = append(runs, fmt.Sprintf("%s%d", e.Payload, e.Failures))
			switch {
			case string(e.Payload) == "a" && e.Failures == 0:
				return errors.New("not \xff yet")
			case string(e.Payload) == "b":
				if _, err := c.Update(t.Context(), func(other *Tx) error { return other.Ack(sub, e) }); err != nil {
					t.Error(err)
				}
			}
			return tx.Put(e.Payload, nil)
		}); err != nil {
			t.Error(err)
		}
		slices.Sort(runs)
		if got := strings.Join(runs, " "); got != "a0 a1 b0 c0" {
			t.Errorf("the function got %s", got)
		}
		if kv, err := c.KV.Get(t.Context(), []byte("b")); kv != nil || err != nil {
			t.Errorf("an event that was settled had an effect: %v, %v", kv, err)
		}
		if err := sub.Close(t.Context()); err != nil {
			t.Error(err)
		}
	})
}

// The events stay with the member while the function runs. Afterwards their credits are freed.
func TestTransactionExtendsAckDeadlines(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s, c := start(t)
		s.AckTimeout = 300 * time.Millisecond
		topicWith(t, c, "orders", 0, "a", "b")
		sub := must[*Subscription](t)(c.Events.Subscribe(t.Context(),
			SubscribeOptions{Topic: "orders", Group: "stock", Prefetch: 1}))
		for range 2 {
			e := must[*Event](t)(sub.Next(t.Context()))
			<-time.After(200 * time.Millisecond)
			if _, err := c.Update(t.Context(), func(tx *Tx) error {
				err := tx.Ack(sub, e)
				<-time.After(time.Second)
				return err
			}); err != nil || e.Attempt != 1 {
				t.Errorf("event %s came %d times, %v", e.Payload, e.Attempt, err)
			}
		}
		if err := sub.Close(t.Context()); err != nil {
			t.Error(err)
		}
	})
}
