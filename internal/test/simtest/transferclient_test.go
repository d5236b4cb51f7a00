package simtest

import (
	"context"
	"flag"
	"fmt"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/test/lincheck"
	"github.com/almanacdb/almanac/internal/test/tier"
)

var (
	transferSeeds = flag.Int("transfers", 4, "how many seeds move amounts between accounts in several ranges")
	moves         = flag.Bool("moves", false, "the seed given by -seed does so too")
)

const (
	accounts = 6
	// opening is what an account has that nobody has written yet.
	opening = 100
)

// account returns the key of an account. Half of them are before all keys of the other clients, and
// half behind them.
func account(i int) string { return []string{"account/", "way/"}[i%2] + strconv.Itoa(i) }

// transferClient moves amounts between accounts, through the coordinators of nodes. It also checks
// their sum.
type transferClient struct {
	w       *World
	id, n   int
	stopped bool
}

func (c *transferClient) idle() bool     { return c.stopped }
func (c *transferClient) String() string { return fmt.Sprintf("transfer client %d", c.id) }

func (l *load) startTransfers(w *World) {
	w.after(time.Second, func() { w.split(logical("m")) })
	for i := range 4 {
		c := &transferClient{w: w, id: 50 + i}
		l.clients = append(l.clients, c)
		w.after(w.between(time.Second, 2*time.Second), c.next)
	}
	for i := range 3 {
		c := &listClient{w: w, id: 70 + i}
		l.clients = append(l.clients, c)
		w.after(w.between(time.Second, 2*time.Second), c.next)
	}
	if w.nodes[0].placement != nil {
		c := &shopClient{w: w, gone: map[base.KeyspaceID]base.Timestamp{}}
		l.shop = c
		l.clients = append(l.clients, c)
		w.after(w.between(time.Second, 3*time.Second), c.next)
	}
	for i := range 3 {
		c := &oneShotClient{w: w, id: 60 + i}
		l.clients = append(l.clients, c)
		w.after(w.between(time.Second, 2*time.Second), c.next)
	}
}

func (c *transferClient) later() {
	c.w.after(c.w.between(time.Millisecond, 60*time.Millisecond), c.next)
}

func (c *transferClient) next() {
	w := c.w
	if w.load.stopping {
		c.stopped = true
		return
	}
	from, to := w.rng.IntN(accounts), w.rng.IntN(accounts-1)
	if to >= from {
		to++
	}
	all := []int{from, to}
	if w.chance(0.3) { // the transfer depends on all accounts
		for i := range accounts {
			if i != from && i != to {
				all = append(all, i)
			}
		}
	}
	gw, call := w.anyNode(), w.rec.Now()
	inside(w, gw, routerTime, func(answer func(base.Timestamp, error)) {
		gw.store.Timestamps().FetchTimestamps(1, answer)
	},
		func(at base.Timestamp, err error) {
			if err != nil {
				c.later()
				return
			}
			c.read(at, all, nil, call)
		})
}

// read reads accounts at a snapshot, one after another, and then moves an amount from the first to
// the second.
func (c *transferClient) read(at base.Timestamp, all []int, finds []lincheck.Read, call time.Duration) {
	w := c.w
	if len(finds) == len(all) {
		w.looked(c.id, at, finds, call)
		c.decide(at, all, finds)
		return
	}
	gw, key := w.anyNode(), account(all[len(finds)])
	ask := wire.ReadRequest{At: at, Reads: []wire.Read{{Span: base.PointSpan(logical(key))}}}
	inside(w, gw, routerTime, func(answer func(*wire.ReadReply, error)) {
		gw.router.BeginReadAt(context.Background(), routerTime, ask, 0, func(reply wire.ReadReply, err error) {
			answer(&reply, err)
		})
	}, func(reply *wire.ReadReply, err error) {
		if err != nil {
			c.later()
			return
		}
		c.read(at, all, append(finds, saw(key, "", reply.Results[0].KVs)), call)
	})
}

// balance returns what an account has. Its value is the balance, and the name of the transfer.
func balance(versions []lincheck.Version) int {
	if len(versions) == 0 {
		return opening
	}
	text, _, _ := strings.Cut(versions[0].Value, " ")
	n, _ := strconv.Atoi(text)
	return n
}

func (c *transferClient) decide(at base.Timestamp, all []int, finds []lincheck.Read) {
	w := c.w
	if len(all) == accounts {
		var balances []int
		for i := range finds {
			balances = append(balances, balance(finds[i].Found))
		}
		w.checkSum(at, balances)
	}
	amount := 1 + w.rng.IntN(10)
	c.n++
	t := &wanted{client: c.id, finds: finds, Update: mvcc.Update{Snapshot: at}}
	for i, a := range all {
		t.Reads = append(t.Reads, base.PointSpan(logical(account(a))))
		if i < 2 {
			value := fmt.Appendf(nil, "%d by %d.%d", balance(finds[i].Found)+[]int{-amount, amount}[i], c.id, c.n)
			t.Writes = append(t.Writes, mvcc.Write{Key: logical(account(a)), Value: value})
		}
	}
	t.done = func(_ base.Timestamp, err error) {
		switch kind := fault.KindOf(err); {
		case err == nil:
			w.count.Transferred++
		case kind == fault.Conflict, kind == fault.Compacted:
			w.count.Conflicts++
		case kind != fault.UnknownOutcome && !nothingDone(err):
			w.violated("a transfer was answered: %v", err)
		}
		c.later()
	}
	w.after(w.between(0, 20*time.Millisecond), func() { w.commit(t) }) // while the client decides
}

// checkSum checks what all accounts have together at a timestamp.
func (w *World) checkSum(at base.Timestamp, balances []int) {
	sum := 0
	for _, b := range balances {
		sum += b
	}
	if sum != accounts*opening {
		w.violated("K11: at %v the accounts have %d together, which began with %d", at, sum, accounts*opening)
	}
}

// checkTransfers checks the sum of the accounts after each transfer, at each replica.
func (w *World) checkTransfers() {
	for _, a := range w.load.acked {
		if !strings.Contains(a.value, " by ") || a.stamp < w.load.asked {
			continue
		}
		for i := range min(3, len(w.nodes)) {
			var balances []int
			for n := range accounts {
				d := w.owner(logical(account(n)))
				reply, err := w.node(d.Replicas[i].Node).store.ReadLocal(nil, d.Range,
					[]wire.Read{{Span: base.PointSpan(logical(account(n)))}}, a.stamp)
				if err != nil {
					w.violated("replica %d of range %d can't be read at %v: %v", i, d.Range, a.stamp, err)
					return
				}
				w.checkDenied(reply.Results[0].KVs)
				balances = append(balances, balance(versions(reply.Results[0].KVs)))
			}
			w.checkSum(a.stamp, balances)
		}
	}
}

// awaitUnlocked waits until no replica has a lock or a record of a transaction.
func (w *World) awaitUnlocked() {
	left := "nobody has looked"
	var look func()
	look = func() {
		if left = w.leftLocks(); left != "" {
			w.after(100*time.Millisecond, look)
		}
	}
	look()
	w.await(func() bool { return left == "" }, func() string { return left })
}

// leftLocks names a lock or a record of a transaction that some replica has; empty if none has any.
func (w *World) leftLocks() (left string) {
	for i := range w.ranges {
		d := &w.ranges[i]
		for _, r := range d.Replicas {
			for _, f := range []keys.Family{keys.FamilyLock, keys.FamilyTxn, keys.FamilyIntent} {
				lower, upper := keys.FamilySpan(f, d.Span)
				err := w.node(r.Node).state.Scan(lower, upper, func(key, _ []byte) error {
					left = fmt.Sprintf("node %d has %x of range %d", r.Node, key, d.Range)
					return nil
				})
				if err != nil {
					return err.Error()
				}
			}
		}
	}
	return left
}

// Transfers between ranges take effect atomically and exactly once under all faults, with Raft and
// with chains. The total of all accounts is the same at every revision, and no lock or transaction
// record remains at the end.
func TestTransfers(t *testing.T) {
	tier.Long(t)
	var sum Counts
	for i := range *transferSeeds {
		cfg := Config{
			Seed: *first + 700 + uint64(i), Faults: 20 * time.Second, Transfers: true,
			Protocol: []base.Protocol{base.ProtocolRaft, base.ProtocolChain}[i%2],
		}
		res := simulate(t, cfg)
		sum.add(&res.Counts)
		report(t, cfg, res)
	}
	t.Logf("%d transfers, %d conflicts, %d unknown, %d guards decided, %d of them on a deleted keyspace, %d events "+
		"skipped",
		sum.Transferred, sum.Conflicts, sum.Unknown, sum.Guards, sum.GuardsOfGone, sum.Skipped)
	if sum.Transferred == 0 || sum.Altered == 0 || sum.Skipped == 0 || sum.Guards == sum.Skipped ||
		*transferSeeds >= 20 && sum.GuardsOfGone == 0 {
		t.Errorf("no transfer was done, no event was cancelled or moved, no guard held, or all did: %+v", sum)
	}
}
