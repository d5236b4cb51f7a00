// Package bank is a transactional workload for a real cluster. It transfers money between accounts
// in several keyspaces and ranges, and places orders, each of which writes a key and publishes an
// event. Afterwards it checks that every transaction was atomic, by comparing the cluster's data
// with the outcomes that clients received. It injects no faults itself. Only tests use it.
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
	accounts       = 1000 // the number of accounts; each keyspace has half of them
	openingBalance = 100  // the initial balance of each account
	// openingWriter takes the place of a transfer's name in the initial value of an account.
	openingWriter = "opened"

	accountPrefix = "accounts/"
	orderPrefix   = "orders/"

	// txnTimeout is how long a client waits for a transaction. After a timeout, the outcome may be
	// unknown.
	txnTimeout = 5 * time.Second
	// lateCommitWindow is how long after its start a transaction may still commit, even if its
	// client has stopped waiting. Nodes reject the prewrites of older transactions.
	lateCommitWindow = 12 * time.Second
)

// keyspaces hold the accounts. The second one also holds the orders.
var keyspaces = [...]string{"default", "shop"}

// account is an account number.
type account int

func (a account) keyspace() string { return keyspaces[int(a)%len(keyspaces)] }
func (a account) key() []byte      { return fmt.Appendf(nil, "%s%04d", accountPrefix, int(a)) }

// outcome is the result of a transaction as it was reported to the client.
type outcome struct {
	revision uint64 // the commit revision; 0 if no commit was acknowledged
	unknown  bool
}

// Bank runs the workload and records the outcomes of its transactions.
type Bank struct {
	topic string

	began     atomic.Int64 // number of transactions started
	committed atomic.Int64
	rejected  atomic.Int64 // expected rejections, because an event could not be cancelled
	sums      atomic.Int64 // number of times that the total balance was checked

	mu          sync.Mutex
	transfers   map[string]outcome
	orders      map[string]outcome // by order name, the outcome of creating its key and event
	cancelled   map[string]outcome // by order name, the outcome of cancelling it
	failures    map[string]int     // number of failures by error reason
	lastUnknown time.Time          // when the latest unknown outcome was recorded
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

// balance encodes the value of an account: its balance and the name of the transfer that wrote it.
func balance(amount int, by string) []byte { return fmt.Appendf(nil, "%d %s", amount, by) }

func parse(value []byte) (amount int, by string, err error) {
	number, by, _ := strings.Cut(string(value), " ")
	amount, err = strconv.Atoi(number)
	return amount, by, err
}

// Committed returns how many transactions were committed.
func (b *Bank) Committed() int64 { return b.committed.Load() }

// Run runs the given number of concurrent clients, each of which performs transactions in a loop
// until ctx ends.
func (b *Bank) Run(ctx context.Context, c *client.Client, clients int) {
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

// runOne performs the transaction with the given number, and reports whether it committed or was
// meant to fail. Even numbers are transfers, and odd numbers are orders. One order in ten is
// designed to be rejected, and another one in ten is cancelled immediately.
func (b *Bank) runOne(ctx context.Context, c *client.Client, number int64) bool {
	name := strconv.FormatInt(number, 10)
	random := rand.New(rand.NewPCG(uint64(number), 0))
	if number%2 == 0 {
		return b.recordOutcome(b.transfers, name)(transfer(ctx, c, name, random))
	}
	kind := number / 2 % 10
	e := client.NewEvent{Payload: []byte(name), Delay: time.Hour}
	if random.IntN(2) == 0 {
		e.Delay = time.Duration(random.IntN(5000)) * time.Millisecond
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
func transfer(ctx context.Context, c *client.Client, name string, random *rand.Rand) (uint64, error) {
	from := account(random.IntN(accounts))
	to := (from + 1 + account(random.IntN(accounts-1))) % accounts
	amount := 1 + random.IntN(9)
	return update(ctx, c, func(ctx context.Context, tx *client.Tx) error {
		for a, change := range map[account]int{from: -amount, to: amount} {
			kv, err := tx.WithKeyspace(a.keyspace()).Get(ctx, a.key())
			if err != nil {
				return err
			}
			if kv == nil {
				return fmt.Errorf("account %d does not exist", a)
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

// order writes a key and publishes an event in one transaction. If impossible is set, the
// transaction also cancels an event that does not exist, so the cluster must reject it.
func (b *Bank) order(ctx context.Context, c *client.Client, e client.NewEvent, impossible bool) (uint64, error) {
	return update(ctx, c, func(_ context.Context, tx *client.Tx) error {
		if impossible {
			_ = tx.Cancel(b.topic, client.EventRef{MessageID: "none"})
		}
		_ = tx.Publish(b.topic, e)
		return tx.WithKeyspace(keyspaces[1]).Put(append([]byte(orderPrefix), e.Payload...), []byte("open"))
	})
}

// cancelOrder deletes an order and cancels its event. If the event is already due, the cluster
// rejects the transaction.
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

// recordOutcome returns a function that stores the outcome of a transaction in in[name], and
// reports whether the transaction committed.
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
			if o.unknown = !proctest.DefinitelyFailed(err); o.unknown {
				b.lastUnknown = time.Now()
			}
		}
		in[name] = o
		return err == nil
	}
}

// WatchTotal repeatedly checks the total balance of all accounts at one revision, until ctx ends.
func (b *Bank) WatchTotal(ctx context.Context, c *client.Client) {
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
		b.violations = append(b.violations,
			fmt.Sprintf("at revision %d, %d accounts have a total balance of %d, want %d",
				revision, number, total, accounts*openingBalance))
	}
	return nil
}

// String summarizes the outcomes of the transactions.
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
	return fmt.Sprintf("%d transactions committed (attempted: %d transfers, %d orders, %d cancels), %d rejected, %d "+
		"with an unknown outcome; %d checks of the total; failures: %v",
		b.committed.Load(), len(b.transfers), len(b.orders), len(b.cancelled), b.rejected.Load(), unknown,
		b.sums.Load(),
		b.failures)
}
