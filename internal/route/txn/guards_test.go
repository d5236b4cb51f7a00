package txn_test

import (
	"fmt"
	"sync"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
	"github.com/almanacdb/almanac/internal/test/routertest"
)

// absent returns a guard that holds as long as a key does not exist.
func absent(key string) []byte {
	g := mvcc.Guard{
		Keyspace: base.DefaultKeyspace, Compares: []mvcc.Compare{{Span: point(key), Target: mvcc.TargetVersion}},
	}
	return g.Append(nil)
}

// publish publishes events in a partition.
func publish(t *testing.T, c *routertest.Cluster, p base.Partition, events ...timeline.NewEvent) {
	t.Helper()
	res, err := c.Routers[0].Propose(t.Context(), base.PointSpan(keys.Partition(partition(p))),
		command.Header{Kind: command.KindPublish},
		&timeline.Publish{Batches: []timeline.Batch{{Partition: partition(p), Events: events}}})
	if err != nil {
		t.Fatal(err)
	}
	for _, a := range res.Published {
		if a.Rejection != nil {
			t.Fatal(a.Rejection)
		}
	}
}

// decided waits until the guard of an event was evaluated.
func decided(t *testing.T, c *routertest.Cluster, p base.Partition, id string) timeline.Event {
	t.Helper()
	for {
		found := find(t, c, p, timeline.Ref{MessageID: id})
		if found == nil {
			t.Fatalf("there is no event %q", id)
		}
		if !found.Undecided() {
			return found.Event
		}
	}
}

// Payments race with reminder events that are due. A reminder is skipped if and only if its payment
// committed before the guard was evaluated.
func TestGuardSeesConcurrentWrites(t *testing.T) {
	c := routertest.New(t, "m")
	const orders = 300
	due := time.Now().Add(100 * time.Millisecond).UnixMilli()
	events := make([]timeline.NewEvent, orders)
	for i := range events {
		events[i] = timeline.NewEvent{
			MessageID: fmt.Sprintf("pay-%d", i), DueMS: due + int64(i), OnlyIf: absent(fmt.Sprintf("paid/%d", i)),
		}
	}
	publish(t, c, 1, events...)
	decided(t, c, 1, "pay-0") // the others fall due while they are paid
	paid := make([]base.Timestamp, orders)
	var wg sync.WaitGroup
	for i := range 8 {
		wg.Go(func() {
			for n := i; n < orders; n += 16 { // half of them
				at, err := c.Txns[i%2].Commit(t.Context(), base.RequestAttempt{},
					&mvcc.Update{Writes: []mvcc.Write{put(fmt.Sprintf("paid/%d", n), "1"), put("a", "1")}}, nil)
				if err != nil {
					t.Errorf("payment %d: %v", n, err)
				}
				paid[n] = at
			}
		})
	}
	wg.Wait()
	skipped := 0
	for i := range orders {
		e := decided(t, c, 1, fmt.Sprintf("pay-%d", i))
		before := paid[i] != 0 && paid[i] < e.Decided
		if skip := e.Flags&timeline.FlagSkipped != 0; skip != before {
			t.Errorf("reminder %d was decided at %v, paid at %v, and skipped is %v", i, e.Decided, paid[i], skip)
		}
		if before {
			skipped++
		}
	}
	t.Logf("%d of %d reminders were skipped", skipped, orders)
}

// A guard is decided once.
func TestGuardIsDecidedOnce(t *testing.T) {
	c := routertest.New(t, "m")
	publish(t, c, 0, timeline.NewEvent{MessageID: "r", OnlyIf: absent("paid")})
	e := decided(t, c, 0, "r")
	if e.Flags&timeline.FlagSkipped != 0 {
		t.Fatal("the event was skipped, and nobody has paid")
	}
	again := []timeline.Item{{Partition: partition(0), Decide: &timeline.Decision{Position: e.Position, Skip: true}}}
	_, err := c.Txns[0].Commit(t.Context(), base.RequestAttempt{}, &mvcc.Update{}, again)
	refusedItem(t, err, 0, uint8(timeline.ResultAlreadyCancelled))
	if now := decided(t, c, 0, "r"); now.Decided != e.Decided || now.Flags != e.Flags {
		t.Errorf("it was %+v, and is %+v", e, now)
	}
}

// A deleted keyspace is treated as empty. Guards on other keyspaces do not wait for it.
func TestGuardTreatsDeletedKeyspaceAsEmpty(t *testing.T) {
	c := routertest.New(t, "m")
	const deleted = base.KeyspaceID(300)
	guard := func(target mvcc.Target) []byte {
		g := mvcc.Guard{
			Keyspace: deleted, Compares: []mvcc.Compare{
				{Span: base.PointSpan(keys.User(deleted, []byte("paid"))), Target: target},
			},
		}
		return g.Append(nil)
	}
	publish(t, c, 0, timeline.NewEvent{MessageID: "absent", OnlyIf: guard(mvcc.TargetVersion)},
		timeline.NewEvent{MessageID: "empty", OnlyIf: guard(mvcc.TargetValue)},
		timeline.NewEvent{MessageID: "other", OnlyIf: absent("paid")})
	for id, skipped := range map[string]bool{"absent": false, "empty": true, "other": false} {
		if e := decided(t, c, 0, id); (e.Flags&timeline.FlagSkipped != 0) != skipped {
			t.Errorf("event %q is %+v", id, e)
		}
	}
}
