// Package bank loads a real cluster with transactions: transfers between accounts in several
// keyspaces and ranges, and orders, each a key with an event. Afterwards it judges, by what the
// cluster has, whether each of them was done as a whole or not at all. It keeps what clients were
// told, and knows nothing of faults. Only tests use it.
package bank

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	almanacv1 "github.com/almanacdb/almanac/api/almanac/v1"
	"github.com/almanacdb/almanac/client"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/proctest"
)

const (
	accounts       = 1000 // half of them in each keyspace
	openingBalance = 100  // balance of each account
	openingWriter  = "opened"

	accountPrefix = "accounts/"
	orderPrefix   = "orders/"

	// txnTimeout is how long a client waits for a transaction. Then the outcome may be unknown.
	txnTimeout = 5 * time.Second
	// lateCommitWindow is how long after its begin a transaction may still be done without its client: nodes
	// refuse to prepare older ones.
	lateCommitWindow = 12 * time.Second
)

// keyspaces have the accounts. The second one has the orders too.
var keyspaces = [...]string{"default", "shop"}

// account names one.
type account int

func (a account) keyspace() string { return keyspaces[int(a)%len(keyspaces)] }
func (a account) key() []byte      { return fmt.Appendf(nil, "%s%04d", accountPrefix, int(a)) }

// outcome is what a client was told of a transaction.
type outcome struct {
	revision uint64 // at which it was done; 0: it was not
	unknown  bool
}

// Bank is the load and what is known of it.
type Bank struct {
	topic string

	began     atomic.Int64 // transactions
	committed atomic.Int64
	rejected  atomic.Int64 // for good reasons: orders that cannot be done
	sums      atomic.Int64 // of all accounts

	mu          sync.Mutex
	transfers   map[string]outcome
	orders      map[string]outcome // by name; whether the key and the event were made
	cancelled   map[string]outcome // whether both were taken back later
	failures    map[string]int     // by reason
	lastUnknown time.Time          // when an outcome was unknown the last time
	violations  []string
}

// Open creates the accounts, and a topic for the events of orders.
func Open(t *testing.T, c *client.Client, topic string) *Bank {
	t.Helper()
	b := &Bank{
		topic:     topic,
		transfers: map[string]outcome{},
		orders:    map[string]outcome{},
		cancelled: map[string]outcome{},
		failures:  map[string]int{},
	}
	ctx := poll.Context(t, 30*time.Second)
	half := account(accounts / 2).key()
	_, err := c.Events.CreateTopic(ctx, topic, client.TopicOptions{Partitions: 4, Protocol: *proctest.Protocol})
	_, failed := c.Keyspaces.Create(ctx, &almanacv1.KeyspacesCreateRequest{
		Name:      keyspaces[1],
		Protocol:  *proctest.Protocol,
		SplitAt:   [][]byte{half, []byte(orderPrefix)},
		HistoryMs: new(int64(0)),
	})
	_, kept := c.Keyspaces.Alter(ctx, &almanacv1.KeyspacesAlterRequest{Name: keyspaces[0], HistoryMs: new(int64(0))})
	_, split := c.Cluster.Split(ctx, &almanacv1.SplitRequest{Keyspace: keyspaces[0], Key: half})
	if err := errors.Join(err, failed, kept, split); err != nil {
		t.Fatal(err)
	}
	if _, err := c.Update(ctx, func(tx *client.Tx) error {
		for a := range account(accounts) {
			if err := tx.WithKeyspace(a.keyspace()).Put(a.key(), balance(openingBalance, openingWriter)); err != nil {
				return err
			}
		}
		return nil
	}); err != nil {
		t.Fatal(err)
	}
	return b
}

// balance returns the value of an account, which names the transfer that wrote it.
func balance(amount int, by string) []byte { return fmt.Appendf(nil, "%d %s", amount, by) }

func parse(value []byte) (amount int, by string, err error) {
	number, by, _ := strings.Cut(string(value), " ")
	amount, err = strconv.Atoi(number)
	return amount, by, err
}

// Done returns how many transactions were committed.
func (b *Bank) Done() int64 { return b.committed.Load() }

// Work has so many clients do one transaction after the other until ctx ends.
func (b *Bank) Work(ctx context.Context, c *client.Client, clients int) {
	var all sync.WaitGroup
	for range clients {
		all.Go(func() {
			for ctx.Err() == nil {
				if !b.runOne(context.WithoutCancel(ctx), c, b.began.Add(1)) {
					proctest.Pause(ctx, 30*time.Millisecond)
				}
			}
		})
	}
	all.Wait()
}

// runOne does a transaction, and says whether it was done. Its number decides what it is.
func (b *Bank) runOne(ctx context.Context, c *client.Client, number int64) bool {
	name := strconv.FormatInt(number, 10)
	if number%2 == 0 {
		return b.recordOutcome(b.transfers, name)(transfer(ctx, c, name))
	}
	kind := number / 2 % 10
	e := client.NewEvent{Payload: []byte(name), Delay: time.Hour}
	if rand.IntN(2) == 0 {
		e.Delay = time.Duration(rand.IntN(5000)) * time.Millisecond
	}
	if kind == 1 {
		e.MessageID = name
	}
	done := b.recordOutcome(b.orders, name)(b.order(ctx, c, e, kind == 0))
	if done && kind == 1 {
		return b.recordOutcome(b.cancelled, name)(b.cancelOrder(ctx, c, name))
	}
	return done || kind == 0
}

// transfer moves an amount from one account to another.
func transfer(ctx context.Context, c *client.Client, name string) (uint64, error) {
	from := account(rand.IntN(accounts))
	to := (from + 1 + account(rand.IntN(accounts-1))) % accounts
	amount := 1 + rand.IntN(9)
	return update(ctx, c, func(ctx context.Context, tx *client.Tx) error {
		for a, change := range map[account]int{from: -amount, to: amount} {
			kv, err := tx.WithKeyspace(a.keyspace()).Get(ctx, a.key())
			if err != nil {
				return err
			}
			if kv == nil {
				return fmt.Errorf("account %d is gone", a)
			}
			had, _, err := parse(kv.Value)
			if err != nil {
				return err
			}
			if err := tx.WithKeyspace(a.keyspace()).Put(a.key(), balance(had+change, name)); err != nil {
				return err
			}
		}
		return nil
	})
}

// order makes a key and an event. If it is impossible, the transaction also cancels an event that
// does not exist, and must be refused.
func (b *Bank) order(ctx context.Context, c *client.Client, e client.NewEvent, impossible bool) (uint64, error) {
	return update(ctx, c, func(_ context.Context, tx *client.Tx) error {
		if impossible {
			_ = tx.Cancel(b.topic, client.EventRef{MessageID: "none"})
		}
		_ = tx.Publish(b.topic, e)
		return tx.WithKeyspace(keyspaces[1]).Put(append([]byte(orderPrefix), e.Payload...), []byte("open"))
	})
}

// cancelOrder deletes an order and cancels its event. If the event is due already, the transaction is
// refused.
func (b *Bank) cancelOrder(ctx context.Context, c *client.Client, name string) (uint64, error) {
	return update(ctx, c, func(ctx context.Context, tx *client.Tx) error {
		_ = tx.Cancel(b.topic, client.EventRef{MessageID: name})
		return tx.WithKeyspace(keyspaces[1]).Delete(ctx, client.Key([]byte(orderPrefix+name)))
	})
}

func update(ctx context.Context, c *client.Client, f func(context.Context, *client.Tx) error) (uint64, error) {
	ctx, cancel := context.WithTimeout(ctx, txnTimeout)
	defer cancel()
	return c.Update(ctx, func(tx *client.Tx) error { return f(ctx, tx) })
}

// recordOutcome returns a function that notes the outcome of a transaction, and says whether it was done.
func (b *Bank) recordOutcome(in map[string]outcome, name string) func(revision uint64, err error) bool {
	return func(revision uint64, err error) bool {
		o := outcome{revision: revision}
		b.mu.Lock()
		defer b.mu.Unlock()
		switch r := client.ReasonOf(err); {
		case err == nil:
			b.committed.Add(1)
		case r == client.ReasonItemRefused:
			b.rejected.Add(1)
		default:
			b.failures[string(r)]++
			if o.unknown = !proctest.SurelyNotDone(err); o.unknown {
				b.lastUnknown = time.Now()
			}
		}
		in[name] = o
		return err == nil
	}
}

// Watch adds up all accounts at one revision, again and again, until ctx ends.
func (b *Bank) Watch(ctx context.Context, c *client.Client) {
	for ctx.Err() == nil {
		if err := b.sum(ctx, c); err != nil {
			proctest.Pause(ctx, 30*time.Millisecond)
		}
	}
}

func (b *Bank) sum(ctx context.Context, c *client.Client) error {
	ctx, cancel := context.WithTimeout(ctx, txnTimeout)
	defer cancel()
	revision, err := c.Revision(ctx)
	if err != nil {
		return err
	}
	total, number := 0, 0
	for _, keyspace := range keyspaces {
		for kv, err := range c.WithKeyspace(keyspace).Scan(ctx, client.Prefix([]byte(accountPrefix)),
			client.ScanOptions{Revision: revision}) {
			if err != nil {
				return err
			}
			amount, _, err := parse(kv.Value)
			if err != nil {
				return err
			}
			total, number = total+amount, number+1
		}
	}
	b.sums.Add(1)
	if total != accounts*openingBalance || number != accounts {
		b.mu.Lock()
		defer b.mu.Unlock()
		b.violations = append(b.violations, fmt.Sprintf("at revision %d, %d accounts have %d, not %d",
			revision, number, total, accounts*openingBalance))
	}
	return nil
}

// String says what happened.
func (b *Bank) String() string {
	b.mu.Lock()
	defer b.mu.Unlock()
	unknown := 0
	for _, outcomes := range []map[string]outcome{b.transfers, b.orders, b.cancelled} {
		for _, o := range outcomes {
			if o.unknown {
				unknown++
			}
		}
	}
	return fmt.Sprintf("%d transactions committed (%d transfers, %d orders, %d cancels were tried), %d refused, %d "+
		"of unknown outcome; %d sums; failures: %v",
		b.committed.Load(), len(b.transfers), len(b.orders), len(b.cancelled), b.rejected.Load(), unknown, b.sums.Load(),
		b.failures)
}
