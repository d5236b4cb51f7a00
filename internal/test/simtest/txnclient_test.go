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
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/statemachine/timeline"
	"github.com/almanacdb/almanac/internal/test/lincheck"
)

// Clients of transactions record what they read and write, and so do all others that write keys. In
// the end lincheck replays that.

// requestTime is how long a client asks for one transaction.
const requestTime = 4 * time.Second

// wanted is a transaction that a client wants to commit.
type wanted struct {
	client int
	mvcc.Update
	items []timeline.Item
	finds []lincheck.Read          // what it read at its snapshot
	moved func(done, unknown bool) // set if it moves an event
	done  func(at base.Timestamp, err error)
	// ownChecks keeps the items from the checkers of events, which know each ID as one event.
	ownChecks bool

	by    base.RequestAttempt
	call  time.Duration
	begun base.Timestamp
	until clock.Mono
}

// lasting returns the writes to the keyspace that is never deleted.
func (t *wanted) lasting() (writes []mvcc.Write) {
	for _, write := range t.Writes {
		if keys.KeyspaceSpan(base.DefaultKeyspace).ContainsKey(write.Key) {
			writes = append(writes, write)
		}
	}
	return writes
}

// commit asks nodes for a transaction until one knows its outcome, or its time is over. If nobody
// knows it, the error is UnknownOutcome.
func (w *World) commit(t *wanted) {
	t.by = base.RequestAttempt{Request: w.newRequest(t.client)}
	t.call, t.begun, t.until = w.rec.Now(), w.load.latest, w.mono().Add(requestTime)
	if t.by.Request == (base.RequestID{}) { // nobody knows the time yet
		w.after(time.Millisecond, func() { t.done(0, errDown) })
		return
	}
	w.try(t)
}

func (w *World) try(t *wanted) {
	gw := w.anyNode()
	inside(w, gw, routerTime, func(answer func(base.Timestamp, error)) {
		gw.txns.Begin(routerTime, t.by, &t.Update, t.items, answer)
	}, func(at base.Timestamp, err error) {
		unknown := fault.KindOf(err) == fault.UnknownOutcome
		t.by.IsRetry = t.by.IsRetry || unknown
		if err != nil {
			w.tracef("client %d: %v is answered by node %d: %v", t.client, t.by.Request, gw.id, err)
		}
		switch {
		case err == nil:
			w.stamped(t.begun, at)
			w.tracef("client %d: %v committed at %v", t.client, t.by.Request, at)
			for _, write := range t.lasting() {
				w.load.acked = append(w.load.acked, ackedWrite{
					key: string(keys.UserKey(write.Key)), value: string(write.Value), deleted: write.Delete, stamp: at,
					at: w.mono(),
				})
			}
		case unknown, nothingDone(err):
			if w.mono() < t.until {
				w.after(w.backoff(), func() { w.try(t) })
				return
			}
			if t.by.IsRetry {
				err = errLost
			}
		}
		w.record(t, at, err)
		w.recordItems(t, err)
		t.done(at, err)
	})
}

// record records how a transaction ended.
func (w *World) record(t *wanted, at base.Timestamp, err error) {
	unknown := fault.KindOf(err) == fault.UnknownOutcome
	if unknown {
		w.count.Unknown++
	} else if err != nil {
		return
	}
	r := lincheck.Transaction{
		Client: t.client, Snapshot: uint64(t.Snapshot), Reads: t.finds, Revision: uint64(at), Unknown: unknown,
		Call: t.call,
	}
	for _, write := range t.lasting() {
		r.Changes = append(r.Changes, lincheck.Change{
			Key: string(keys.UserKey(write.Key)), Value: string(write.Value), Delete: write.Delete,
		})
	}
	w.rec.Transacted(r)
}

// looked records what a client read at a snapshot.
func (w *World) looked(client int, at base.Timestamp, finds []lincheck.Read, call time.Duration) {
	w.rec.Transacted(lincheck.Transaction{Client: client, Snapshot: uint64(at), Reads: finds, Call: call})
}

// versions returns keys as the checker knows them.
func versions(kvs []mvcc.KeyValue) (list []lincheck.Version) {
	for i := range kvs {
		kv := &kvs[i]
		list = append(list, lincheck.Version{
			Key: string(keys.UserKey(kv.Key)), Value: string(kv.Value), Revision: uint64(kv.ModRevision),
		})
	}
	return list
}

// saw returns what a read of a span of user keys found. Without to, it is one key.
func saw(from, to string, kvs []mvcc.KeyValue) lincheck.Read {
	return lincheck.Read{From: from, To: to, Found: versions(kvs)}
}

// checkTransactions checks that one order explains what all transactions and single writes did and
// found, and that it agrees with real time.
func (w *World) checkTransactions() {
	if err := lincheck.CheckTransactions(w.rec.Transactions()); err != nil {
		w.violated("K11: %v", err)
	}
}

const lists = 6

// list returns the key of a list. Half of them are before all keys of single writers, and half
// behind them.
func list(i int) string { return fmt.Sprintf("%s%d", listPrefixes[i%2], i) }

var listPrefixes = []string{"account/list ", "way/list "}

// listClient appends to lists in several ranges, and looks which lists there are. It also does so
// with single writes, outside of transactions.
type listClient struct {
	w       *World
	id, n   int
	stopped bool
}

func (c *listClient) idle() bool     { return c.stopped }
func (c *listClient) String() string { return fmt.Sprintf("list client %d", c.id) }

func (c *listClient) later() { c.w.after(c.w.between(time.Millisecond, 60*time.Millisecond), c.next) }

func (c *listClient) next() {
	w := c.w
	if c.stopped = w.load.stopping; c.stopped {
		return
	}
	c.n++
	if w.chance(0.25) {
		c.alone()
		return
	}
	var reads []mvcc.Op
	var finds []lincheck.Read
	want := func(from, to string) {
		span := base.PointSpan(logical(from))
		if to != "" {
			span = base.Span{Start: logical(from), End: logical(to)}
		}
		reads, finds = append(reads, mvcc.Op{Kind: mvcc.OpRange, Span: span}), append(finds,
			lincheck.Read{From: from, To: to})
	}
	if w.chance(0.3) {
		for _, prefix := range listPrefixes {
			want(prefix, prefix+"~")
		}
	} else {
		for _, i := range w.rng.Perm(lists)[:1+w.rng.IntN(3)] {
			want(list(i), "")
		}
	}
	type answer struct {
		results []mvcc.RangeResult
		at      base.Timestamp
	}
	call := w.rec.Now()
	within(w, w.anyNode(), func(s *waiting) (a answer, err error) {
		a.results, a.at, err = s.Range(context.Background(), reads, 0)
		return a, err
	}, func(a answer, err error) {
		if err != nil {
			c.later()
			return
		}
		for i := range finds {
			finds[i].Found = versions(a.results[i].KVs)
		}
		w.looked(c.id, a.at, finds, call)
		c.append(a.at, reads, finds)
	})
}

// append commits a transaction that rests on what was read.
func (c *listClient) append(at base.Timestamp, reads []mvcc.Op, finds []lincheck.Read) {
	w := c.w
	now := make(map[string]string)
	t := &wanted{client: c.id, finds: finds, Update: mvcc.Update{Snapshot: at}}
	for i, f := range finds {
		t.Reads = append(t.Reads, reads[i].Span)
		for _, v := range f.Found {
			now[v.Key] = v.Value
		}
	}
	for _, i := range w.rng.Perm(lists)[:1+w.rng.IntN(3)] {
		key := list(i)
		value, read := now[key]
		read = read || finds[0].To != ""
		for _, f := range finds {
			read = read || f.From == key
		}
		write := mvcc.Write{Key: logical(key), Value: fmt.Appendf(nil, "%s%d.%d ", value, c.id, c.n)}
		if strings.Count(value, " ") > 5 || w.chance(0.1) {
			write = mvcc.Write{Key: write.Key, Delete: true}
		}
		if read || w.chance(0.3) { // some are written blindly
			t.Writes = append(t.Writes, write)
		}
	}
	if w.load.events.started && w.chance(0.6) {
		w.addEvents(t)
	}
	if len(t.Writes)+len(t.items) == 0 {
		c.later()
		return
	}
	t.done = func(_ base.Timestamp, err error) {
		switch kind := fault.KindOf(err); {
		case err == nil:
			w.count.Transferred++
		case kind == fault.Conflict, kind == fault.Compacted, kind == fault.ItemRefused:
			w.count.Conflicts++
		case kind != fault.UnknownOutcome && !nothingDone(err):
			w.violated("a transaction on lists was answered: %v", err)
		}
		c.later()
	}
	w.after(w.between(0, 20*time.Millisecond), func() { w.commit(t) }) // while the client decides
}

// alone writes or deletes one list without a transaction.
func (c *listClient) alone() {
	w, key := c.w, list(c.w.rng.IntN(lists))
	in, op := lincheck.Change{Key: key, Value: fmt.Sprintf("%d.%d ", c.id, c.n)}, mvcc.Op{
		Kind: mvcc.OpPut, Span: base.PointSpan(logical(key)),
	}
	if op.Value = []byte(in.Value); w.chance(0.2) {
		in, op = lincheck.Change{Key: key, Delete: true}, mvcc.Op{Kind: mvcc.OpDelete, Span: op.Span}
	}
	call, begun := w.rec.Now(), w.load.latest
	w.routeTxn(base.RequestAttempt{Request: w.newRequest(c.id)}, &mvcc.Txn{Then: []mvcc.Op{op}},
		func(res *command.Result, err error) {
			t := lincheck.Transaction{
				Client: c.id, Changes: []lincheck.Change{in}, Call: call,
				Unknown: fault.KindOf(err) == fault.UnknownOutcome,
			}
			if err == nil {
				w.stamped(begun, res.Timestamp)
				t.Revision = uint64(res.Timestamp)
			}
			if (err == nil || t.Unknown) && (t.Unknown || !in.Delete || res.Txn.Ops[0].Deleted > 0) {
				w.rec.Transacted(t)
			}
			c.later()
		})
}
