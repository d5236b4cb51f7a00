package client_test

import (
	"context"
	"errors"
	"strconv"
	"testing"
	"testing/synctest"
	"time"

	"google.golang.org/grpc"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/client/clienttest"
)

// The functions in this file are the Go code of docs/developing/transactions.md; internal/test/lint checks
// that.

func transfer(ctx context.Context, c *client.Client) (uint64, error) {
	revision, err := c.Update(ctx, func(tx *client.Tx) error {
		from, err := tx.Get(ctx, []byte("balance/ada"))
		if err != nil {
			return err
		}
		if from == nil || string(from.Value) == "0" {
			return errors.New("ada has nothing to give")
		}
		tx.Put([]byte("balance/ada"), []byte("0"))
		tx.Put([]byte("balance/bob"), from.Value)
		return nil
	})
	return revision, err
}

func order(ctx context.Context, c *client.Client, id string) error {
	_, err := c.Update(ctx, func(tx *client.Tx) error {
		tx.Put([]byte("orders/"+id), []byte("open"))
		tx.Publish("orders", client.NewEvent{Payload: []byte(id)})
		unpaid := client.Guard{
			Compares: []client.Compare{client.CompareValue([]byte("orders/"+id), client.Equal, []byte("open"))},
		}
		tx.Publish("timeouts", client.NewEvent{
			MessageID: "pay/" + id, Payload: []byte(id), Delay: time.Hour, OnlyIf: unpaid,
		})
		return nil
	})
	return err
}

func pay(ctx context.Context, c *client.Client, id string) error {
	_, err := c.Update(ctx, func(tx *client.Tx) error {
		order, err := tx.Get(ctx, []byte("orders/"+id))
		if err != nil {
			return err
		}
		if order == nil || string(order.Value) != "open" {
			return errors.New("order " + id + " is not open")
		}
		tx.Put(order.Key, []byte("paid"))
		tx.CancelIfPending("timeouts", client.EventRef{MessageID: "pay/" + id})
		return nil
	})
	return err
}

func giveUp(ctx context.Context, c *client.Client, timeouts *client.Subscription) error {
	return c.Events.Consume(ctx, timeouts, 100, func(tx *client.Tx, events []*client.Event) error {
		for _, e := range events {
			order, err := tx.Get(ctx, []byte("orders/"+string(e.Payload)))
			if err != nil {
				return err
			}
			if order != nil && string(order.Value) == "open" {
				tx.Put(order.Key, []byte("given up"))
			}
		}
		return nil
	})
}

func count(ctx context.Context, c *client.Client, orders *client.Subscription) error {
	return c.Events.Consume(ctx, orders, 100, func(tx *client.Tx, events []*client.Event) error {
		total, n := []byte("totals/orders"), 0
		kv, err := tx.Get(ctx, total)
		if err != nil {
			return err
		}
		if kv != nil {
			n, _ = strconv.Atoi(string(kv.Value))
		}
		tx.Put(total, []byte(strconv.Itoa(n+len(events))))
		return nil
	})
}

func register(ctx context.Context, c *client.Client, user, mail string) error {
	_, err := c.Update(ctx, func(tx *client.Tx) error {
		owner, err := tx.Get(ctx, []byte("mails/"+mail))
		if err != nil {
			return err
		}
		if owner != nil {
			return errors.New(mail + " belongs to somebody else")
		}
		tx.Put([]byte("mails/"+mail), []byte(user))
		tx.Put([]byte("users/"+user), []byte(mail))
		return nil
	})
	return err
}

func TestRecipes(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		s := clienttest.Start()
		defer s.Stop()
		c, err := client.Open(t.Context(), client.Options{
			Endpoints: []string{"a:1"}, DialOptions: []grpc.DialOption{clienttest.Network{"a:1": s}.DialOption()},
		})
		if err != nil {
			t.Fatal(err)
		}
		defer func() { _ = c.Close() }()
		ctx, stop := context.WithCancel(t.Context())
		defer stop()
		is := func(key, want string) {
			t.Helper()
			kv, err := c.KV.Get(t.Context(), []byte(key))
			if err != nil || kv == nil || string(kv.Value) != want {
				t.Errorf("%s is %v, not %s, %v", key, kv, want, err)
			}
		}

		if _, err := transfer(ctx, c); err == nil {
			t.Error("nothing was given")
		}
		if err := errors.Join(register(ctx, c, "ada", "a@example.org"),
			register(ctx, c, "bob", "b@example.org")); err != nil {
			t.Error(err)
		}
		if err := register(ctx, c, "eve", "a@example.org"); err == nil {
			t.Error("two users have one address")
		}
		is("mails/a@example.org", "ada")

		subscriptions := map[string]*client.Subscription{}
		for topic, consume := range map[string]func(context.Context, *client.Client, *client.Subscription) error{
			"orders": count, "timeouts": giveUp,
		} {
			if _, err := c.Events.CreateTopic(ctx, topic, client.TopicOptions{}); err != nil {
				t.Fatal(err)
			}
			sub, err := c.Events.Subscribe(ctx, client.SubscribeOptions{Topic: topic, Group: "shop"})
			if err != nil {
				t.Fatal(err)
			}
			subscriptions[topic] = sub
			go func() {
				if err := consume(ctx, c, sub); err != nil {
					t.Errorf("consuming %s: %v", topic, err)
				}
			}()
		}
		for _, id := range []string{"1", "2", "3", "4"} {
			if err := order(ctx, c, id); err != nil {
				t.Error(err)
			}
		}
		if err := pay(ctx, c, "2"); err != nil {
			t.Error(err)
		}
		if _, err := c.KV.Delete(ctx, client.Key([]byte("orders/4"))); err != nil {
			t.Error(err)
		}
		<-time.After(2 * time.Hour)
		if err := pay(ctx, c, "3"); err == nil {
			t.Error("a payment came too late, and was taken")
		}
		for id, want := range map[string]client.EventState{"pay/1": client.EventDue, "pay/4": client.EventSkipped} {
			if e, _, err := c.Events.Get(ctx, "timeouts", client.EventRef{MessageID: id}); err != nil ||
				e.State != want || e.Decided == 0 {
				t.Errorf("timeout %s is %+v, %v", id, e, err)
			}
		}
		if e, _, err := c.Events.Get(ctx, "timeouts",
			client.EventRef{MessageID: "pay/2"}); client.ReasonOf(err) != client.ReasonNotFound {
			t.Errorf("the timeout of the paid order is %+v, %v", e, err)
		}
		is("orders/1", "given up")
		is("orders/2", "paid")
		is("orders/3", "given up")
		is("totals/orders", "4")
		stop()
		for _, sub := range subscriptions {
			if err := sub.Close(t.Context()); err != nil {
				t.Error(err)
			}
		}
	})
}
