//go:build e2e

package e2e

import (
	"context"
	"fmt"
	"slices"
	"strconv"
	"sync"
	"testing"
	"time"

	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// TestGuardsSurviveLeaderKill pays orders while guarded reminder events for them fall due, and
// kills the node that decides the guards. A reminder must be skipped if its order was paid before
// the decision, and delivered otherwise.
func TestGuardsSurviveLeaderKill(t *testing.T) {
	tier.Long(t)
	t.Parallel()
	const orders = 1000
	c := start(t, 3)
	ctx := poll.Context(t, 3*time.Minute)
	if a := c.cli("topic", "create", "reminders"); a.code != 0 {
		t.Fatal(a.err)
	}
	ranges, err := c.Client.Cluster.Ranges(ctx, "", "reminders")
	if err != nil || len(ranges) == 0 {
		t.Fatal(ranges, err)
	}
	key := func(i int) []byte { return []byte("paid/" + strconv.Itoa(i)) }
	sub, err := c.Client.Events.Subscribe(ctx, client.SubscribeOptions{Topic: "reminders", Group: "mails"})
	if err != nil {
		t.Fatal(err)
	}
	defer func() { _ = sub.Close(ctx) }()
	var mu sync.Mutex
	got, wanted := make([]bool, orders), slices.Repeat([]bool{true}, orders)
	go func() {
		for {
			e, err := sub.Next(ctx)
			if err != nil {
				return
			}
			i, _ := strconv.Atoi(e.MessageID)
			mu.Lock()
			got[i] = true
			mu.Unlock()
			_ = sub.Ack(e)
		}
	}()
	first := time.Now().Add(3 * time.Second)
	events := make([]client.NewEvent, orders)
	for i := range events {
		events[i] = client.NewEvent{
			MessageID: strconv.Itoa(i), Payload: key(i), Due: first.Add(time.Duration(i) * 4 * time.Millisecond),
			OnlyIf: client.Guard{Compares: []client.Compare{client.CompareVersion(key(i), client.Equal, 0)}},
		}
	}
	if _, err := c.Client.Events.Publish(ctx, "reminders", events...); err != nil {
		t.Fatal(err)
	}
	hidden := client.Guard{
		Keyspace: "system", Compares: []client.Compare{client.CompareVersion(key(0), client.Equal, 0)},
	}
	if _, err := c.Client.Events.Publish(ctx, "reminders",
		client.NewEvent{OnlyIf: hidden}); client.ReasonOf(err) != client.ReasonInvalid {
		t.Errorf("a guard on the catalogue: %v", err)
	}
	all := c.NewClient(client.Options{Timeout: time.Minute})
	state := func(ctx context.Context, i int) client.StoredEvent {
		e, _, err := all.Events.Get(ctx, "reminders", client.EventRef{MessageID: strconv.Itoa(i)})
		if err != nil {
			t.Errorf("reminder %d: %v", i, err)
		}
		return e
	}
	decided := func(i int) {
		poll.Until(t, time.Minute, fmt.Sprintf("the decision about reminder %d", i), func(ctx context.Context) string {
			if state(ctx, i).Decided == 0 {
				return "none"
			}
			return ""
		})
	}
	decided(0)
	paid := make([]uint64, orders)
	var payers sync.WaitGroup
	for n := range 4 {
		payers.Go(func() {
			for i := n; i < orders; i += 8 {
				revision, err := all.KV.Put(ctx, key(i), nil)
				if err != nil {
					t.Errorf("payment %d: %v", i, err)
				}
				paid[i] = revision
			}
		})
	}
	c.Kill(c.Leader(base.RangeID(ranges[0].GetRangeId())), "it decides about reminders")
	payers.Wait()
	decided(orders - 1)
	skipped := 0
	for i := range orders {
		decided(i)
		e := state(ctx, i)
		if before := paid[i] != 0 && paid[i] < e.Decided; (e.State == client.EventSkipped) != before {
			t.Errorf("reminder %d is %s since %d, and was paid at %d", i, e.State, e.Decided, paid[i])
		}
		if e.State == client.EventSkipped {
			skipped++
			wanted[i] = false
		}
	}
	poll.Until(t, time.Minute, "all reminders that were not skipped", func(context.Context) string {
		mu.Lock()
		defer mu.Unlock()
		for i := range orders {
			if wanted[i] != got[i] {
				return fmt.Sprintf("reminder %d was delivered: %v", i, got[i])
			}
		}
		return ""
	})
	t.Logf("%d of %d reminders were skipped", skipped, orders)
}
