package simtest

import (
	"bytes"
	"fmt"
	"hash/fnv"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/test/lincheck"
)

// snapshots is the number of all snapshot clients.
const snapshots = 200

// snapshot is the state of all keys at a timestamp.
type snapshot struct {
	at  base.Timestamp
	n   int
	sum uint64
}

// snapshotClient reads all keys at fresh timestamps, and later again at the same ones
// (invariant 11). It fetches some of these timestamps for a read of another range.
type snapshotClient struct {
	w      *World
	leader leaders
	done   bool
}

func (c *snapshotClient) idle() bool     { return c.done }
func (c *snapshotClient) String() string { return "the snapshot client" }

func (c *snapshotClient) next() {
	w := c.w
	if w.load.stopping {
		c.done = true
		return
	}
	var at base.Timestamp
	var again *snapshot
	if n := len(w.load.shots); n > 0 && w.chance(0.6) {
		again = w.load.shots[w.rng.IntN(n)]
		at = again.at
	}
	if again != nil || w.chance(0.5) {
		c.read(at, again)
		return
	}
	c.elsewhere(func(at base.Timestamp) { c.read(at, nil) })
}

// elsewhere fetches a timestamp as a read of several ranges does: at the first range.
func (c *snapshotClient) elsewhere(then func(base.Timestamp)) {
	w := c.w
	r, begun := w.owner(keys.Partition(partition(base.Partition(w.rng.IntN(partitions))))).Range, w.load.latest
	w.ask(w.anyNode(), c.leader.pick(w, r), wire.MethodReadIndex, r, (&wire.ReadIndex{}).Append(nil),
		func(b []byte, err error) {
			var m wire.ReadIndexReply
			if err == nil {
				err = m.Decode(b)
			}
			if err != nil {
				c.leader.learn(r, err)
				w.after(w.backoff(), c.next)
				return
			}
			w.stamped(begun, m.At)
			then(m.At)
		})
}

// read reads at a timestamp, or at a fresh one if that is 0. again is the result of an earlier read
// at the same timestamp.
func (c *snapshotClient) read(at base.Timestamp, again *snapshot) {
	w := c.w
	begun, horizon, fresh, call := w.load.latest, w.load.horizon, at == 0, w.rec.Now()
	w.scan(c.leader, at, func(at base.Timestamp, kvs []mvcc.KeyValue, err error) {
		if err == nil {
			if fresh {
				w.stamped(begun, at)
			} else if at < horizon {
				w.violated("K8: read at %v, below the acknowledged horizon %v", at, horizon)
			}
			if !fresh {
				call = 0 // it is about the past
			}
			w.looked(snapshots, at, []lincheck.Read{saw("", "\xff", kvs)}, call)
			c.got(fingerprint(at, kvs), again)
		}
		w.after(w.between(5*time.Millisecond, 150*time.Millisecond), c.next)
	})
}

// scan reads all keys at a timestamp, one range after the other. The first range gives a fresh
// timestamp if at is 0.
func (w *World) scan(l leaders, at base.Timestamp, done func(base.Timestamp, []mvcc.KeyValue, error)) {
	left := keys.KeyspaceSpan(base.DefaultKeyspace)
	var kvs []mvcc.KeyValue
	var next func(tries int)
	next = func(tries int) {
		piece := base.Span{Start: left.Start, End: w.owner(left.Start).Span.End}
		req := wire.ReadRequest{At: at, Reads: []wire.Read{{Span: piece}}}
		w.read(l, req, 500*time.Millisecond, func(reply *wire.ReadReply, err error) {
			switch {
			case err != nil && tries == 4, fault.KindOf(err) == fault.Compacted:
				done(at, nil, err)
				return
			case err != nil: // perhaps the range was split
				next(tries + 1)
				return
			}
			at, left.Start, kvs = reply.At, piece.End, append(kvs, reply.Results[0].KVs...)
			if bytes.Equal(left.Start, left.End) {
				done(at, kvs, nil)
				return
			}
			next(0)
		})
	}
	next(0)
}

func (c *snapshotClient) got(s, again *snapshot) {
	w := c.w
	w.tracef("snapshot at %v: %d keys, %x", s.at, s.n, s.sum)
	if again == nil {
		w.count.Snapshots++
		w.load.shots = append(w.load.shots, s)
		return
	}
	w.count.SnapshotsAgain++
	if *s != *again {
		w.violated("invariant 11: at %v there were %d keys, %x; now there are %d, %x",
			s.at, again.n, again.sum, s.n, s.sum)
	}
}

func fingerprint(at base.Timestamp, kvs []mvcc.KeyValue) *snapshot {
	h := fnv.New64a()
	for i := range kvs {
		kv := &kvs[i]
		fmt.Fprintf(h, "%q %q %d %d %d\n", kv.Key, kv.Value, kv.CreateRevision, kv.ModRevision, kv.Version)
	}
	return &snapshot{at: at, n: len(kvs), sum: h.Sum64()}
}
