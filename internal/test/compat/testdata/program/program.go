// Package program uses the Go package client as it was in the last release. It must still compile
// and run with the current package. It changes only with a release, or for a break that the
// changelog names.
package program

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
)

// At runs f with a client.
func At(ctx context.Context, o client.Options, f func(context.Context, *client.Client) error) error {
	c, err := client.Open(ctx, o)
	if err != nil {
		return err
	}
	return errors.Join(f(ctx, c), c.Close())
}

// Keys writes keys, and reads their current and past values.
func Keys(ctx context.Context, c *client.Client) error {
	ada, bob := []byte("users/ada"), []byte("users/bob")
	first, err := c.KV.Put(ctx, ada, []byte("100"))
	if err != nil {
		return err
	}
	second, err := c.KV.CompareAndPut(ctx, ada, []byte("90"), first)
	if err != nil || second <= first {
		return fmt.Errorf("the second revision is %d after %d: %w", second, first, err)
	}
	if _, err := c.KV.CompareAndPut(ctx, ada, []byte("80"), first); client.ReasonOf(err) != client.ReasonCompareFailed {
		return fmt.Errorf("an old revision: %w", err)
	}
	if _, err := c.KV.PutIfAbsent(ctx, bob, []byte("50")); err != nil {
		return err
	}
	_, err = c.KV.PutIfAbsent(ctx, bob, nil)
	var refused *client.Error
	if !errors.As(err, &refused) || refused.Reason != client.ReasonCompareFailed || refused.Message == "" {
		return fmt.Errorf("a key that exists: %w", err)
	}
	now, err := c.KV.Get(ctx, ada)
	if err != nil {
		return err
	}
	var how client.ReadInfo
	then, err := c.KV.Get(ctx, ada, client.At(first), client.Explain(&how))
	if err != nil {
		return err
	}
	if string(now.Value) != "90" || now.Version != 2 || now.ModRevision != second || string(then.Value) != "100" {
		return fmt.Errorf("now %v, then %v", now, then)
	}
	if nobody, err := c.KV.Get(ctx, []byte("users/eve")); nobody != nil || err != nil {
		return fmt.Errorf("a missing key: %v, %w", nobody, err)
	}
	moved, err := c.KV.Txn(ctx, client.Txn{
		If:   []client.Compare{client.CompareValue(ada, client.Equal, []byte("90")), client.CompareModified(ada, client.Equal, second)},
		Then: []client.Op{client.OpPut(ada, []byte("40")), client.OpPut(bob, []byte("100")), client.OpRange(client.Prefix([]byte("users/")), client.RangeOptions{})},
		Else: []client.Op{client.OpDelete(client.Key(bob))},
	})
	if err != nil {
		return err
	}
	if !moved.Succeeded || len(moved.Results) != 3 || len(moved.Results[2].Range.KVs) != 2 {
		return fmt.Errorf("the transaction: %+v", moved)
	}
	list, err := c.KV.Range(ctx, client.Between(ada, []byte("users/c")), client.RangeOptions{Limit: 1}, client.Local())
	if err != nil || len(list.KVs) != 1 || list.Count != 2 || !list.More {
		return fmt.Errorf("the range: %+v, %w", list, err)
	}
	var scanned []string
	for kv, err := range c.KV.Scan(ctx, client.From([]byte("users/")), client.ScanOptions{Reverse: true}) {
		if err != nil {
			return err
		}
		scanned = append(scanned, string(kv.Value))
	}
	if len(scanned) != 2 || scanned[0] != "100" || scanned[1] != "40" {
		return fmt.Errorf("scanned %v", scanned)
	}
	if gone, err := c.KV.Delete(ctx, client.Prefix([]byte("users/"))); err != nil || gone.Deleted != 2 {
		return fmt.Errorf("deleted %+v, %w", gone, err)
	}
	return nil
}

// Events publishes events, and handles them as a member of a group.
func Events(ctx context.Context, c *client.Client) error {
	topic, err := c.Events.CreateTopic(ctx, "reminders", client.TopicOptions{Partitions: 1, Retention: 48 * time.Hour})
	if err != nil || topic.Partitions != 1 {
		return fmt.Errorf("the topic: %+v, %w", topic, err)
	}
	if _, err := c.Events.CreateTopic(ctx, "reminders", client.TopicOptions{}); client.ReasonOf(err) != client.ReasonAlreadyExists {
		return fmt.Errorf("the topic again: %w", err)
	}
	published, err := c.Events.Publish(ctx, "reminders",
		client.NewEvent{Payload: []byte("now"), MessageID: "a", Headers: []client.Header{{Name: "for", Value: []byte("ada")}}},
		client.NewEvent{Payload: []byte("bad"), MessageID: "b"},
		client.NewEvent{Payload: []byte("later"), MessageID: "c", Due: time.Now().Add(time.Hour)},
		client.NewEvent{Payload: []byte("never"), MessageID: "d", Delay: 2 * time.Hour},
	)
	if err != nil || len(published) != 4 || published[0].Outcome != client.PublishDone {
		return fmt.Errorf("published %+v, %w", published, err)
	}
	var outcome client.Published
	p := c.Events.Publisher("reminders", client.PublisherOptions{Linger: time.Millisecond})
	if err := p.Publish(ctx, client.NewEvent{MessageID: "c"}, func(done client.Published) { outcome = done }); err != nil {
		return err
	}
	if err := p.Flush(ctx); err != nil || !outcome.Duplicate {
		return fmt.Errorf("a duplicate is %+v: %w", outcome, err)
	}
	if changes, err := c.Events.Cancel(ctx, "reminders", client.EventRef{MessageID: "d"}); err != nil || changes[0].Answer != client.AnswerCancelled {
		return fmt.Errorf("the cancel: %+v, %w", changes, err)
	}
	change, err := c.Events.Reschedule(ctx, "reminders", client.EventRef{MessageID: "c"}, client.NewEvent{Delay: 3 * time.Hour})
	if err != nil || change.Answer != client.AnswerMoved {
		return fmt.Errorf("the move: %+v, %w", change, err)
	}
	for e, err := range c.Events.List(ctx, "reminders", client.EventFilter{}, 10) {
		if err != nil || e.MessageID != "c" || e.State != client.EventPending {
			return fmt.Errorf("to come: %+v, %w", e, err)
		}
	}
	return handle(ctx, c)
}

// handle acks one event, and dead-letters and redrives another one.
func handle(ctx context.Context, c *client.Client) error {
	s, err := c.Events.Subscribe(ctx, client.SubscribeOptions{Topic: "reminders", Group: "mail", Start: client.Earliest})
	if err != nil {
		return err
	}
	for range 2 {
		e, err := s.Next(ctx)
		switch {
		case err != nil:
			return err
		case string(e.Payload) == "bad":
			err = s.Nack(client.NackOptions{GiveUp: true, Error: "no such address"}, e)
		case e.Attempt == 1 && len(e.Headers) == 1 && bytes.Equal(e.Headers[0].Value, []byte("ada")):
			err = s.Ack(e)
		default:
			err = fmt.Errorf("got %+v", e)
		}
		if err != nil {
			return err
		}
	}
	if err := s.Flush(ctx); err != nil {
		return err
	}
	letters := &almanacv1.DeadLetterSelection{Topic: "reminders", Group: "mail"}
	found := 0
	for letter, err := range c.DeadLetters.List(ctx, letters, 10) {
		if err != nil || letter.GetError() != "no such address" {
			return fmt.Errorf("the dead letter: %v, %w", letter, err)
		}
		found++
	}
	_, err = c.Jobs.Change(ctx, &almanacv1.JobsChangeRequest{
		Topic: "reminders", Group: "mail", Action: almanacv1.JobAction_JOB_ACTION_RETRY,
		Selector: &almanacv1.JobSelector{States: []almanacv1.JobState{almanacv1.JobState_JOB_STATE_DEAD}},
	}, nil)
	if err != nil || found != 1 {
		return fmt.Errorf("of %d dead letters: %w", found, err)
	}
	again, err := s.Next(ctx)
	if err != nil {
		return err
	}
	if string(again.Payload) != "bad" || again.Lateness() > time.Hour {
		return fmt.Errorf("the dead letter came back as %+v", again)
	}
	return errors.Join(s.AckUpTo(again), s.Close(ctx))
}

// Groups creates, describes and deletes a group, and the topic.
func Groups(ctx context.Context, c *client.Client) error {
	if _, err := c.Groups.Create(ctx, &almanacv1.GroupsCreateRequest{Topic: "reminders", Group: "sms"}); err != nil {
		return err
	}
	groups, err := c.Groups.List(ctx, "reminders")
	if err != nil || len(groups) != 2 || groups[0].GetName() != "mail" {
		return fmt.Errorf("the groups: %v, %w", groups, err)
	}
	place, err := c.Groups.Describe(ctx, "reminders", "sms")
	if err != nil || len(place.GetPartitions()) != 1 {
		return fmt.Errorf("the group: %v, %w", place, err)
	}
	if err := errors.Join(c.Groups.Delete(ctx, "reminders", "sms"), c.Events.DeleteTopic(ctx, "reminders")); err != nil {
		return err
	}
	if _, err := c.Events.DescribeTopic(ctx, "reminders"); client.ReasonOf(err) != client.ReasonNotFound {
		return fmt.Errorf("a deleted topic: %w", err)
	}
	return nil
}

// Cluster queries the cluster's state, and uses its own keyspace.
func Cluster(ctx context.Context, c *client.Client) error {
	status, err := c.Cluster.Status(ctx)
	if err != nil || status.GetNodesAlive() == 0 || status.GetOracle() != almanacv1.OracleState_ORACLE_STATE_READY {
		return fmt.Errorf("the status: %v, %w", status, err)
	}
	if _, err := c.Keyspaces.Create(ctx, &almanacv1.KeyspacesCreateRequest{Name: "orders"}); err != nil {
		return err
	}
	orders := c.WithKeyspace("orders")
	if _, err := orders.Put(ctx, []byte("1"), []byte("two tickets")); err != nil {
		return err
	}
	if other, err := c.KV.Get(ctx, []byte("1")); other != nil || err != nil {
		return fmt.Errorf("the key is in another keyspace too: %v, %w", other, err)
	}
	return nil
}
