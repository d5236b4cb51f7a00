package store

import (
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"testing"
	"time"

	"github.com/cockroachdb/pebble/v2/vfs"

	"github.com/almanacdb/almanac/internal/cluster/replica"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/disk/pebbleengine"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// keepHistory changes for how long all versions are kept. No request may be tried twice then.
func keepHistory(t *testing.T, d time.Duration) {
	kept, window := command.HistoryKept, command.RequestWindow
	command.HistoryKept, command.RequestWindow = d, d-time.Minute
	t.Cleanup(func() { command.HistoryKept, command.RequestWindow = kept, window })
}

// compact raises the horizon of the default keyspace's only range.
func (c *cluster) compact(at base.Timestamp) {
	c.t.Helper()
	c.compactRange(descriptor(base.DefaultRange, base.DefaultKeyspace), at)
}

func (c *cluster) compactRange(d base.RangeDescriptor, at base.Timestamp) {
	c.t.Helper()
	body := &command.SetGCThreshold{Span: d.Span, GCThreshold: at}
	env, err := command.Encode(command.Header{Kind: command.KindSetGCThreshold, SpanEpoch: d.SpanEpoch}, body)
	if err != nil {
		c.t.Fatal(err)
	}
	s := c.leader(d.Range).store
	res, err := await(c.t, func(done func(command.Result, error)) {
		s.Propose(0, d.Range, env, s.opts.Clock.Mono().Add(patience), done)
	})
	if err != nil || res.Rejection != nil {
		c.t.Fatalf("%v, %v", err, res.Rejection)
	}
}

// K8: once the GC threshold has passed old versions, every replica deletes them, even if the range
// gets no more writes.
func TestGCDeletesOldVersionsOnEveryReplica(t *testing.T) {
	keepHistory(t, 300*time.Millisecond)
	c := newCluster(t, 3, func(o *Options) {
		o.Collect = Collect{Interval: time.Millisecond, MinBytes: 1, VersionsPerStep: 7, PieceBytes: 200}
	})
	c.found()
	for i := range 100 {
		c.put(fmt.Sprint("k", i%5), fmt.Sprint("value ", i))
	}
	last := c.put("later", "")
	c.compact(last)
	span := keys.KeyspaceSpan(base.DefaultKeyspace)
	for _, m := range c.members { // as if a pass had ended just below the horizon
		m.store.gc.mu.Lock()
		m.store.gc.last[base.DefaultRange] = passRecord{
			limit: last - 2, clock: last + base.TimestampAt(time.Hour.Milliseconds()),
		}
		m.store.gc.mu.Unlock()
	}
	for _, m := range c.members {
		poll.True(t, "the end of all old versions", func() bool {
			for _, m := range c.members { // the leader may have to raise the clock
				m.store.Learn(Cluster{Level: command.Level})
			}
			old, err := mvcc.OldBytes(m.state, span)
			if err != nil {
				t.Fatal(err)
			}
			v := m.store.Replica(base.DefaultRange)
			return old == 0 && v.Old == 0 && v.OldCounted
		})
		for i := range 5 {
			m.wants(fmt.Sprint("k", i), fmt.Sprint("value ", 95+i))
		}
	}
}

// The amount of old versions is unknown after a split, and in data written by an earlier release. A
// pass counts them, even if none can be collected.
func TestOldVersionsAreCounted(t *testing.T) {
	c := newCluster(t, 1, func(o *Options) {
		o.Collect = Collect{Interval: time.Millisecond, MinBytes: 1, VersionsPerStep: 2, PieceBytes: 20}
	})
	c.found()
	m := c.members[0]
	for i := range 20 {
		c.put([]string{"a", "b", "y", "z"}[i%4], fmt.Sprint(i))
	}
	counted := func(r base.RangeID) {
		t.Helper()
		poll.True(t, "a count", func() bool {
			m.store.Learn(Cluster{Level: command.Level})
			return m.store.Replica(r).OldCounted
		})
		v := m.store.Replica(r)
		if old, err := mvcc.OldBytes(m.state, v.Descriptor.Span); err != nil || v.Old != old || old == 0 {
			t.Errorf("range %d has %d old bytes, %v, and counts %d", r, old, err, v.Old)
		}
	}
	c.split("m", 10)
	c.leader(10)
	counted(base.DefaultRange)
	counted(10)
	m.stop()
	record, _, err := m.state.Get(keys.RangeState(10))
	if err != nil {
		t.Fatal(err)
	}
	st, err := command.DecodeState(record)
	if err != nil {
		t.Fatal(err)
	}
	st.Old, st.OldEpoch = 0, 0
	b := m.state.NewBatch(false)
	if err := errors.Join(b.Set(keys.RangeState(10), command.EncodeState(nil, st)), b.Commit(false)); err != nil {
		t.Fatal(err)
	}
	m.start()
	c.leader(10)
	counted(10)
}

// After a power cut at any point, keys have their written values, deleted keys stay deleted, and
// the state record counts the remaining old versions correctly.
func TestGCSurvivesPowerCuts(t *testing.T) {
	tier.Long(t)
	keepHistory(t, time.Millisecond)
	c := newCluster(t, 1, func(o *Options) {
		o.Collect = Collect{Interval: time.Millisecond, MinBytes: 1, VersionsPerStep: 2, PieceBytes: 200}
	})
	c.found()
	m := c.members[0]
	for round := range 12 {
		for i := range 20 {
			c.put(fmt.Sprint("k", i%4), fmt.Sprint(round, i))
		}
		c.remove("k0")
		threshold := c.put(fmt.Sprint("round ", round), "")
		// An earlier pass would leave the newest old versions, which are too few for another one.
		poll.True(t, "a clock beyond the kept history", func() bool {
			c.remove("absent")
			return m.store.Replica(base.DefaultRange).Clock.Millis() > threshold.Millis()+1
		})
		c.compact(threshold)
		before := m.store.Replica(base.DefaultRange).Old
		poll.True(t, "a part of a pass", func() bool {
			m.store.Learn(Cluster{Level: command.Level})
			return m.store.Replica(base.DefaultRange).Old <= before*int64(round%4)/4
		})
		if round%2 == 0 {
			if err := m.state.Flush(); err != nil {
				t.Fatal(err)
			}
		}
		m.crash()
		m.start()
		for i, want := range []string{"", fmt.Sprint(round, 17), fmt.Sprint(round, 18), fmt.Sprint(round, 19)} {
			m.wants(fmt.Sprint("k", i), want)
		}
	}
	poll.True(t, "the end of all old versions", func() bool {
		m.store.Learn(Cluster{Level: command.Level})
		old, err := mvcc.OldBytes(m.state, keys.KeyspaceSpan(base.DefaultKeyspace))
		return err == nil && old == 0 && m.store.Replica(base.DefaultRange).Old == 0
	})
}

// remove deletes a key.
func (c *cluster) remove(k string) base.Timestamp {
	c.t.Helper()
	txn := &mvcc.Txn{Then: []mvcc.Op{{Kind: mvcc.OpDelete, Span: base.PointSpan(key(k))}}}
	env, err := command.Encode(command.Header{Kind: command.KindTxn, SpanEpoch: 1}, txn)
	if err != nil {
		c.t.Fatal(err)
	}
	s := c.leader(base.DefaultRange).store
	res, err := await(c.t, func(done func(command.Result, error)) {
		s.Propose(0, base.DefaultRange, env, s.opts.Clock.Mono().Add(patience), done)
	})
	if err != nil || res.Rejection != nil {
		c.t.Fatalf("%v, %v", err, res.Rejection)
	}
	return res.Timestamp
}

// A key that is constantly overwritten uses little disk space, as long as the GC threshold keeps
// advancing.
func TestGCBoundsSizeOfOverwrittenKey(t *testing.T) {
	keepHistory(t, time.Millisecond)
	disk, err := pebbleengine.Open("db", pebbleengine.Options{FS: vfs.NewMem(), MemtableBytes: 1 << 20})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		if err := disk.Close(); err != nil {
			t.Error(err)
		}
	})
	c := newCluster(t, 1, func(o *Options) { o.Engine, o.Collect = disk, Collect{Interval: time.Millisecond} })
	c.found()
	random, most := rand.NewChaCha8([32]byte{}), uint64(0)
	lower, upper := keys.FamilySpan(keys.FamilyVersion, keys.KeyspaceSpan(base.DefaultKeyspace))
	value := make([]byte, 64<<10)
	for i := range 300 { // 19 MB
		_, _ = random.Read(value)
		if last := c.put("k", string(value)); i%10 == 0 {
			c.compact(last)
			poll.True(t, "few old versions", func() bool {
				c.members[0].store.Learn(Cluster{Level: command.Level})
				return c.members[0].store.Replica(base.DefaultRange).Old < 3<<20
			})
		}
		n, err := disk.DiskUsage(lower, upper)
		if err != nil {
			t.Fatal(err)
		}
		most = max(most, n)
	}
	if most > 12<<20 {
		t.Errorf("one key of 64 KiB took up to %d bytes on disk", most)
	}
}

// K8: the versions that were newest when a read began may be collected once the GC threshold passes
// them.
func TestNewestReadRestartsWhenGCThresholdPassesIt(t *testing.T) {
	c := newCluster(t, 1, nil)
	c.found()
	c.put("a", "1")
	s, reads := c.members[0].store, 0
	inner := s.opts.Engine
	defer func() { s.opts.Engine = inner }()
	s.opts.Engine = interrupted{inner, func() {
		if reads++; reads == 1 {
			c.compact(c.put("a", "2"))
		}
	}}
	reply, err := s.ReadLocal(nil, base.DefaultRange, []wire.Read{{Span: base.PointSpan(key("a"))}}, 0)
	if err != nil || reads != 2 || string(reply.Results[0].KVs[0].Value) != "2" {
		t.Errorf("after %d reads: %+v, %v", reads, reply, err)
	}
}

// K8: a lagging replica must keep the versions that its unapplied commands need for request
// deduplication. It therefore collects by its own range clock, not by the current time.
func TestAReplicaCollectsByItsOwnClock(t *testing.T) {
	c := newCluster(t, 3, nil)
	c.found()
	last := c.put("a", "1")
	c.compact(last)
	for _, m := range c.members {
		poll.True(t, "the horizon", func() bool { return m.store.Replica(base.DefaultRange).GCThreshold == last })
		poll.True(t, "a time of the oracle", func() bool { return m.stamps(1) > last })
		v := m.store.Replica(base.DefaultRange)
		if limit := gcLimit(v); limit >= last {
			t.Errorf("node %d is at %v, and would collect up to %v", m.id, v.Clock, limit)
		}
	}
}

// A transaction that holds locks may still commit below the GC threshold.
func TestVersionsStayAboveTheOldestLock(t *testing.T) {
	v := &replica.Visible{
		GCThreshold: base.TimestampAt(1000), Clock: base.TimestampAt(1 << 30), Locks: 1,
		ClosedTimestamp: base.TimestampAt(900),
	}
	if got := gcLimit(v); got != v.ClosedTimestamp {
		t.Errorf("versions up to %v go", got)
	}
	v.Locks, v.ClosedTimestamp = 0, 5 // nothing was written since
	if got := gcLimit(v); got != v.GCThreshold-1 {
		t.Errorf("without a lock, versions up to %v go", got)
	}
}

// One round visits every range. The first range, which always has new garbage under steady writes,
// must not keep the others from being collected.
func TestCollectorVisitsEveryRangeInOneRound(t *testing.T) {
	keepHistory(t, time.Millisecond)
	c := newCluster(t, 1, func(o *Options) { o.Collect = Collect{Interval: 24 * time.Hour, MinBytes: 1} })
	c.found()
	s := c.members[0].store
	c.split("m", 10)
	c.split("t", 11)
	names := []string{"a", "m", "t"}
	for _, k := range names {
		c.put(k, "old")
		c.put(k, "new")
		d := c.owner(k)
		c.compactRange(d, c.put(k+" other", ""))
	}
	for _, k := range names {
		poll.True(t, "the range's clock to pass its old version", func() bool {
			c.put(k+" later", "")
			v := s.Replica(c.owner(k).Range)
			return gcLimit(v) == v.GCThreshold-1
		})
	}
	poll.True(t, "the collector to be idle", func() bool {
		s.gc.mu.Lock()
		defer s.gc.mu.Unlock()
		if s.gc.pass != nil {
			return false
		}
		s.gc.lastRoundAt = 0 // Exactly one more round is due.
		return true
	})
	poll.True(t, "the old versions of all ranges to be collected", func() bool {
		s.Learn(Cluster{Level: command.Level})
		return !slices.ContainsFunc(names, func(k string) bool {
			old, err := mvcc.OldBytes(c.members[0].state, base.PointSpan(key(k)))
			return err != nil || old > 0
		})
	})
}
