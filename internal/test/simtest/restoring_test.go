package simtest

import (
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
)

// reborn is a fresh cluster of one node that gets what a backup has.
type reborn struct {
	*World
	restore command.Restore
}

// comeBack restores the backup into a fresh cluster, by the commands of a real restore, and judges
// what clients find there.
func (c *backupClient) comeBack(want *snapshot) {
	w, at := c.w, c.moment.At
	to := &reborn{World: newWorld(Config{Seed: w.cfg.Seed, Nodes: 1, Small: true, Protocol: base.ProtocolRaft})}
	to.manual = true
	to.start()
	to.runFor(w.mono().Sub(to.mono()) + time.Second) // else revisions would fall
	to.restore = command.Restore{Name: to.time(), Backup: at, Until: at}
	for i := range to.ranges[1:] { // all but the catalogue
		to.fill(c, &to.ranges[1+i])
	}
	w.count.Restores++

	for _, when := range []base.Timestamp{at, 0} {
		if kvs, err := to.look(when); err != nil || *fingerprint(at, kvs) != *want {
			to.violated("a read at %v finds %d keys, %v, and the backup has %d", when, len(kvs), err, want.n)
		}
	}
	to.load.asked = at + 2 // as after a compaction, a read may fail
	if kvs, err := to.look(at + 1); fault.KindOf(err) != fault.Compacted {
		to.violated("K8: %d keys can be read at %v, which the cluster has missed: %v", len(kvs), at+1, err)
	}
	for _, v := range to.broken {
		w.violated("S7: restored from the backup at %v: %s", at, v)
	}
	c.saved = to.nodes[0].state
	c.compare()
}

// time returns the cluster's time. Its only clock may be wrong.
func (w *reborn) time() base.Timestamp { return base.TimestampAt(w.nodes[0].clock.WallMS()) }

// fill brings a range its records.
func (w *reborn) fill(c *backupClient, d *base.RangeDescriptor) {
	w.do(d, &command.Load{Begins: true})
	var records []byte
	for _, f := range keys.PersistentFamilies {
		lower, upper := keys.FamilySpan(f, d.Span)
		if err := c.saved.Scan(lower, upper, func(key, value []byte) error {
			if records = command.AppendRecord(records, key, value); len(records) > 4<<10 {
				w.do(d, &command.Load{Records: command.Pack(records)})
				records = nil
			}
			return nil
		}); err != nil {
			w.violated("the backup cannot be read: %v", err)
		}
	}
	w.do(d, &command.Load{Records: command.Pack(records)})
	open := &command.Load{Opens: true}
	for i := range c.moment.Ranges {
		if r := &c.moment.Ranges[i]; r.Span.Overlaps(d.Span) {
			open.GCThreshold = max(open.GCThreshold, r.GCThreshold)
		}
	}
	w.do(d, open)
}

// do has a range do one step of the restore.
func (w *reborn) do(d *base.RangeDescriptor, l *command.Load) {
	l.Restore, l.Span = w.restore, d.Span
	h := command.Header{Kind: command.KindLoad, SpanEpoch: d.SpanEpoch}
	if l.Opens {
		h.Time = w.time()
	}
	env, err := command.Encode(h, l)
	if err != nil {
		w.violated("a Load does not encode: %v", err)
		return
	}
	over := false
	n := w.nodes[0]
	w.askFor(5*time.Second, n, n.id, wire.MethodPropose, d.Range, env, func(b []byte, err error) {
		var res *command.Result
		if err == nil {
			res, err = command.DecodeResult(b)
		}
		if over = true; err != nil || res.Rejection != nil {
			w.violated("range %d does not load its records: %v, %+v", d.Range, err, res)
		}
	})
	w.runUntil(w.mono().Add(10*time.Second), func() bool { return over })
}

// look reads all keys at a timestamp; at a fresh one if it is 0.
func (w *reborn) look(at base.Timestamp) (kvs []mvcc.KeyValue, err error) {
	over := false
	w.scan(make(leaders), at, func(_ base.Timestamp, found []mvcc.KeyValue, why error) {
		kvs, err, over = found, why, true
	})
	w.runUntil(w.mono().Add(10*time.Second), func() bool { return over })
	return kvs, err
}
