package simtest

import (
	"context"
	"fmt"
	"strings"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/test/lincheck"
)

// oneShotClient moves amounts between accounts in transactions that nodes evaluate. It also adds
// marks in two ranges and deletes all of them.
type oneShotClient struct {
	w       *World
	id, n   int
	seen    [accounts][]lincheck.Version // the last known version of each account, if there is one
	stopped bool
}

func (c *oneShotClient) idle() bool     { return c.stopped }
func (c *oneShotClient) String() string { return fmt.Sprintf("one-shot client %d", c.id) }

func (c *oneShotClient) later() {
	c.w.after(c.w.between(time.Millisecond, 60*time.Millisecond), c.next)
}

func (c *oneShotClient) next() {
	w := c.w
	if w.load.stopping {
		c.stopped = true
		return
	}
	t := &oneShot{
		by: base.RequestAttempt{Request: w.newRequest(c.id)}, call: w.rec.Now(), until: w.mono().Add(requestTime),
	}
	if t.by.Request == (base.RequestID{}) {
		c.later()
		return
	}
	c.n++
	if name := fmt.Sprintf("by %d.%d", c.id, c.n); w.chance(0.3) {
		t.Txn, t.doubt = c.mark(name)
		t.done = func(res *mvcc.TxnResult, at base.Timestamp) lincheck.Transaction { return c.marked(t.doubt, res, at) }
	} else {
		c.transfer(t, name)
	}
	c.do(t)
}

// transfer moves an amount if both accounts are as the client knows them, and else reads them.
func (c *oneShotClient) transfer(t *oneShot, name string) {
	w, pair := c.w, c.w.rng.Perm(accounts)[:2]
	amount := 1 + w.rng.IntN(10)
	t.Txn = &mvcc.Txn{}
	for i, a := range pair {
		key, span := account(a), base.PointSpan(logical(account(a)))
		same := mvcc.Compare{Span: span, Target: mvcc.TargetVersion}
		if len(c.seen[a]) > 0 {
			same = mvcc.Compare{Span: span, Target: mvcc.TargetValue, Value: []byte(c.seen[a][0].Value)}
		}
		value := fmt.Sprintf("%d %s", balance(c.seen[a])+[]int{-amount, amount}[i], name)
		t.Compares = append(t.Compares, same)
		t.Then = append(t.Then, mvcc.Op{Kind: mvcc.OpPut, Span: span, Value: []byte(value)})
		t.Else = append(t.Else, mvcc.Op{Kind: mvcc.OpRange, Span: span})
		t.doubt.Reads = append(t.doubt.Reads, lincheck.Read{From: key, Found: c.seen[a]})
		t.doubt.Changes = append(t.doubt.Changes, lincheck.Change{Key: key, Value: value})
	}
	t.done = func(res *mvcc.TxnResult, at base.Timestamp) lincheck.Transaction {
		if !res.Succeeded {
			w.count.Conflicts++
			w.load.denied[name] = true
			read := lincheck.Transaction{Snapshot: uint64(at)}
			for i, a := range pair {
				w.checkDenied(res.Ops[i].Range.KVs)
				c.seen[a] = versions(res.Ops[i].Range.KVs)
				read.Reads = append(read.Reads, lincheck.Read{From: account(a), Found: c.seen[a]})
			}
			return read
		}
		w.count.Transferred++
		done := t.doubt
		done.Revision = uint64(at)
		for i, a := range pair {
			c.seen[a] = []lincheck.Version{{Key: account(a), Value: done.Changes[i].Value, Revision: uint64(at)}}
			w.load.acked = append(w.load.acked,
				ackedWrite{key: account(a), value: done.Changes[i].Value, stamp: at, at: w.mono()})
		}
		return done
	}
}

// marks are the prefixes of marks, which are in two ranges.
var marks = []string{"account/~", "way/~"}

// mark adds a mark in each of two ranges, or deletes all marks and then looks whether some are
// left. doubt is what may have been done if there is no answer.
func (c *oneShotClient) mark(name string) (t *mvcc.Txn, doubt lincheck.Transaction) {
	t, add := &mvcc.Txn{}, c.w.chance(0.7)
	for _, all := range marks {
		span := base.Span{Start: logical(all), End: base.PrefixEnd(logical(all))}
		if add {
			t.Then = append(t.Then, mvcc.Op{
				Kind: mvcc.OpPut, Span: base.PointSpan(logical(all + name)), Value: []byte(name),
			})
			doubt.Changes = append(doubt.Changes, lincheck.Change{Key: all + name, Value: name})
			continue
		}
		t.Then = append(t.Then, mvcc.Op{Kind: mvcc.OpDelete, Span: span, PrevKV: true},
			mvcc.Op{Kind: mvcc.OpRange, Span: span})
		doubt.Changes = append(doubt.Changes,
			lincheck.Change{Key: all, To: string(keys.UserKey(span.End)), Delete: true})
	}
	return t, doubt
}

// marked returns what a transaction on marks did. Each mark has one in the other range, so as many
// are deleted in both.
func (c *oneShotClient) marked(done lincheck.Transaction, res *mvcc.TxnResult, at base.Timestamp) lincheck.Transaction {
	done.Revision = uint64(at)
	if len(res.Ops) < 4 {
		return done
	}
	if res.Ops[0].Deleted != res.Ops[2].Deleted || res.Ops[1].Range.Count+res.Ops[3].Range.Count > 0 {
		c.w.violated("K11: at %v %d and %d marks were deleted, and %d and %d are left", at,
			res.Ops[0].Deleted, res.Ops[2].Deleted, res.Ops[1].Range.Count, res.Ops[3].Range.Count)
	}
	for i, all := range done.Changes {
		done.Reads = append(done.Reads, saw(all.Key, all.To, res.Ops[2*i].Prev))
	}
	if res.Ops[0].Deleted == 0 { // it only read
		done.Snapshot, done.Revision, done.Changes = uint64(at), 0, nil
	}
	return done
}

// oneShot is a transaction that nodes evaluate.
type oneShot struct {
	*mvcc.Txn
	by    base.RequestAttempt
	call  time.Duration
	until clock.Mono
	doubt lincheck.Transaction // what may have been done if there is no answer
	done  func(*mvcc.TxnResult, base.Timestamp) lincheck.Transaction
}

// do asks nodes for a transaction until one knows its outcome, or its time is over.
func (c *oneShotClient) do(t *oneShot) {
	type answered struct {
		res *mvcc.TxnResult
		at  base.Timestamp
	}
	w := c.w
	within(w, w.anyNode(), func(s *waiting) (a answered, err error) {
		a.res, a.at, err = s.txns.OneShot(context.Background(), s, t.by, t.Txn)
		return a, err
	}, func(a answered, err error) {
		unknown := fault.KindOf(err) == fault.UnknownOutcome
		t.by.IsRetry = t.by.IsRetry || unknown
		switch {
		case err == nil:
			w.load.latest = max(w.load.latest, a.at)
			did := t.done(a.res, a.at)
			did.Client, did.Call = c.id, t.call
			w.rec.Transacted(did)
		case !unknown && !nothingDone(err):
			w.violated("a one-shot transaction was answered: %v", err)
		case w.mono() < t.until:
			w.after(w.backoff(), func() { c.do(t) })
			return
		case t.by.IsRetry:
			t.doubt.Client, t.doubt.Call, t.doubt.Unknown = c.id, t.call, true
			w.rec.Transacted(t.doubt)
			w.count.Unknown++
		}
		c.later()
	})
}

// checkDenied checks that nothing stays of a transfer whose client was told that it was not done.
func (w *World) checkDenied(kvs []mvcc.KeyValue) {
	for i := range kvs {
		if _, name, _ := strings.Cut(string(kvs[i].Value), " "); w.load.denied[name] {
			w.violated("K10: the transfer %q was not done, as its client was told, and wrote %q", name, kvs[i].Key)
		}
	}
}
