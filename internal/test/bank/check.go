package bank

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"sync"
	"testing"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/proctest"
)

// change is a version of an account.
type change struct {
	account  account
	revision uint64
	balance  int
	by       string // the transfer that wrote it
}

// Check waits until no transaction is in flight, and returns the atomicity and consistency
// violations that it finds. Call it after all clients have stopped, while the nodes are running.
func (b *Bank) Check(t *testing.T, c *client.Client) []string {
	t.Helper()
	b.mu.Lock()
	violations, lastUnknown := b.violations, b.lastUnknown
	b.mu.Unlock()
	proctest.Pause(t.Context(), time.Until(lastUnknown.Add(lateCommitWindow)))
	poll.Until(t, 20*time.Second, "all locks to be released", func(ctx context.Context) string {
		r, err := c.Cluster.Locks(ctx, &almanacv1.LocksRequest{})
		if err != nil || r.GetTotal() > 0 || len(r.GetMissingNodeIds()) > 0 {
			return fmt.Sprintf("%v, %v", r, err)
		}
		return ""
	})
	ctx := poll.Context(t, time.Minute)
	changes, err := history(ctx, c)
	if err != nil {
		t.Fatal(err)
	}
	keys, events, err := b.readOrders(ctx, c)
	if err != nil {
		t.Fatal(err)
	}
	return slices.Concat(violations, checkTransfers(changes, b.transfers),
		checkOrders(keys, events, b.orders, b.cancelled))
}

// history reads all versions of all accounts.
func history(ctx context.Context, c *client.Client) (all []change, err error) {
	var mu sync.Mutex
	var readers sync.WaitGroup
	const numReaders = 16
	for first := range account(numReaders) {
		readers.Go(func() {
			for a := first; a < accounts; a += numReaders {
				for v, e := range c.WithKeyspace(a.keyspace()).History(ctx, a.key()) {
					x := change{account: a, revision: v.ModRevision}
					if e == nil {
						x.balance, x.by, e = parse(v.Value)
					}
					mu.Lock()
					all, err = append(all, x), cmp.Or(err, e)
					mu.Unlock()
				}
			}
		})
	}
	readers.Wait()
	return all, err
}

// readOrders returns the revision of each order's key and the number of its events that are not
// cancelled. Both maps are keyed by the order's name.
func (b *Bank) readOrders(
	ctx context.Context, c *client.Client,
) (keys map[string]uint64, events map[string]int, _ error) {
	keys, events = map[string]uint64{}, map[string]int{}
	for kv, err := range c.WithKeyspace(keyspaces[1]).Scan(ctx, client.Prefix([]byte(orderPrefix)),
		client.ScanOptions{}) {
		if err != nil {
			return nil, nil, err
		}
		keys[string(kv.Key[len(orderPrefix):])] = kv.ModRevision
	}
	for e, err := range c.Events.List(ctx, b.topic, client.EventFilter{All: true}, 0) {
		if err != nil {
			return nil, nil, err
		}
		if e.State != client.EventCancelled {
			events[string(e.Payload)]++
		}
	}
	return keys, events, nil
}

// checkTransfers replays all account changes in revision order. The total balance must be the same
// after every revision. Each transfer must have changed both of its accounts at one revision, which
// must be the revision that was reported to its client.
func checkTransfers(changes []change, reported map[string]outcome) (violations []string) {
	slices.SortFunc(changes, func(a, b change) int {
		return cmp.Or(cmp.Compare(a.revision, b.revision), cmp.Compare(a.account, b.account))
	})
	total, balances, done := 0, map[account]int{}, map[string]uint64{}
	for len(changes) > 0 {
		at, n := changes[0], 0
		for ; n < len(changes) && changes[n].revision == at.revision; n++ {
			x := changes[n]
			total += x.balance - balances[x.account]
			balances[x.account] = x.balance
			if x.by != at.by {
				violations = append(violations, fmt.Sprintf("revision %d contains writes of both transfers %s and %s",
					x.revision, at.by, x.by))
			}
		}
		if total != accounts*openingBalance {
			violations = append(violations,
				fmt.Sprintf("after revision %d, transfer %s, the total balance is %d, want %d: %+v",
					at.revision, at.by, total, accounts*openingBalance, changes[:n]))
			total = accounts * openingBalance // so that this violation is not reported again for later revisions
		}
		if before, twice := done[at.by]; twice {
			violations = append(violations, fmt.Sprintf("transfer %s was committed twice, at revisions %d and %d",
				at.by, before, at.revision))
		}
		if o, known := reported[at.by]; !known && at.by != openingWriter {
			violations = append(violations, fmt.Sprintf("no client started transfer %s", at.by))
		} else if known && !o.unknown && o.revision != at.revision {
			violations = append(violations,
				fmt.Sprintf("transfer %s was committed at revision %d, but its client received %d (0: not committed)",
					at.by, at.revision, o.revision))
		}
		done[at.by], changes = at.revision, changes[n:]
	}
	for name, o := range reported {
		if o.revision != 0 && done[name] == 0 {
			violations = append(violations, fmt.Sprintf("transfer %s was acknowledged at revision %d, but is lost",
				name, o.revision))
		}
	}
	return violations
}

// checkOrders checks that each order has either both its key and one event, or neither, and that
// this matches the outcomes reported to the clients.
func checkOrders(
	keys map[string]uint64, events map[string]int, reported, cancelled map[string]outcome,
) (violations []string) {
	for name := range events {
		if _, known := reported[name]; !known {
			violations = append(violations, fmt.Sprintf("no client placed order %q, which has an event", name))
		}
	}
	for name := range keys {
		if _, known := reported[name]; !known {
			violations = append(violations, fmt.Sprintf("no client placed order %q, which has a key", name))
		}
	}
	for name, o := range reported {
		revision, n := keys[name], events[name]
		cancellation := cancelled[name]
		switch {
		case revision == 0 && n != 0, revision != 0 && n != 1:
			violations = append(violations, fmt.Sprintf("order %s has a key of revision %d (0: none) and %d events",
				name, revision, n))
		case o.unknown || cancellation.unknown:
		case revision != 0 && cancellation.revision != 0:
			violations = append(violations, fmt.Sprintf("order %s was cancelled at revision %d, but still exists",
				name, cancellation.revision))
		case cancellation.revision == 0 && revision != o.revision:
			violations = append(violations,
				fmt.Sprintf("order %s has revision %d, but its client received %d (0: not committed)",
					name, revision, o.revision))
		}
	}
	return violations
}
