package store

import (
	"fmt"
	"testing"

	"github.com/almanacdb/almanac/internal/cluster/replica"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
	"github.com/almanacdb/almanac/internal/test/poll"
)

// split splits the range that owns a key there, and waits until the new range serves.
func (c *cluster) split(k string, right base.RangeID) {
	c.t.Helper()
	poll.True(c.t, "a split", func() bool {
		d := c.owner(k)
		if d.Range == right {
			return true
		}
		env, err := command.Encode(command.Header{Kind: command.KindSplit, SpanEpoch: d.SpanEpoch},
			&command.Split{Key: key(k), Right: right, ConfigEpoch: d.ConfigEpoch})
		if err != nil {
			c.t.Fatal(err)
		}
		res, err := await(c.t, func(done func(command.Result, error)) {
			s := c.leader(d.Range).store
			s.Propose(0, d.Range, env, s.Clock().Mono().Add(patience), done)
		})
		return err == nil && res.Rejection == nil
	})
	c.leader(right)
}

func TestSplit(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 3, nil)
	c.found()
	last := c.put("a", "1")
	c.put("m", "1")
	c.put("z", "1")
	c.split("m", 10)
	c.split("t", 11)
	for _, k := range []string{"a", "m", "z"} {
		for _, m := range c.members {
			m.wants(k, "1")
		}
		stamp := c.put(k, "2")
		if stamp <= last {
			t.Errorf("stamp %v after %v", stamp, last)
		}
		last = stamp
		for _, m := range c.members {
			m.wants(k, "2")
		}
	}
	if d := c.owner("m"); d.Range != 10 || d.SpanEpoch != 3 {
		t.Errorf("m is in %+v", d)
	}
	// What was made for the old span has no effect.
	s := c.leader(base.DefaultRange).store
	res, err := await(t, func(done func(command.Result, error)) {
		s.Propose(0, base.DefaultRange, putAt(t, 1, "a", "3"), s.Clock().Mono().Add(patience), done)
	})
	if err != nil || fault.KindOf(res.Rejection) != fault.WrongRange {
		t.Errorf("a put of before the split: %+v, %v", res, err)
	}
	for _, m := range c.members {
		m.crash()
	}
	for _, m := range c.members {
		m.start()
	}
	for _, k := range []string{"a", "m", "z"} {
		c.members[0].wants(k, "2")
		c.put(k, "3")
		c.members[1].wants(k, "3")
	}
}

// A follower whose snapshot includes a split never applies the split itself. Its replica of the new
// range starts from a separate snapshot.
func TestASplitWithinASnapshot(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 3, func(o *Options) { o.KeepEntries = 8 })
	c.found()
	c.put("a", "1")
	c.put("z", "1")
	late := c.leaveBehind(func() {
		c.split("m", 10)
		for range 60 {
			c.put("b", "1")
		}
	})
	c.isolate(late.id, false)
	poll.True(t, "the new range's replica", func() bool { return late.store.Replica(10) != nil })
	late.wants("z", "1")
	c.put("z", "2")
	late.wants("z", "2")
	late.crash()
	late.start()
	late.wants("z", "2")
	late.wants("b", "1")
}

// Replaying a split may recreate a replica that granted a vote lease before the node restarted. The
// replica therefore counts as restarted at process start, not as new.
func TestAReplicaFromASplitCountsAsRestarted(t *testing.T) {
	starts := make(chan replication.Start, 10)
	c := newCluster(t, 1, func(o *Options) {
		machine := o.Machines[base.ProtocolRaft]
		o.Machines = Machines{base.ProtocolRaft: func(s replication.Start) (replica.Machine, error) {
			if s.Range == 10 {
				starts <- s
			}
			return machine(s)
		}}
	})
	c.found()
	c.put("a", "1")
	c.split("m", 10)
	if s, m := <-starts, c.members[0]; !s.Restarted || s.Started != m.store.begun || s.Started >= m.Mono() {
		t.Errorf("it starts with restarted=%v, %v; the process started at %v", s.Restarted, s.Started, m.store.begun)
	}
}

// A node crashes while removing a range that was just split. Recovery erases the range's span from
// after the split, and leaves the new range intact.
func TestARemovalAfterASplitSparesTheNewRange(t *testing.T) {
	var g *gate
	c := newCluster(t, 1, func(o *Options) {
		g = &gate{Engine: o.Engine, reached: make(chan struct{}), open: make(chan struct{})}
		o.Engine = g
	})
	c.found()
	c.put("a", "1")
	c.put("z", "1")
	m := c.members[0]
	if err := m.state.Flush(); err != nil { // with the span from before the split
		t.Fatal(err)
	}
	c.split("m", 10)
	c.put("z", "2")
	removed := make(chan error, 1)
	g.armed.Store(true)
	go func() { removed <- m.store.RemoveReplica(base.DefaultRange, 1) }()
	<-g.reached // the tombstone is written, and the data is about to be deleted
	log, state := m.log.CrashClone(nil), m.state.CrashClone(nil)
	close(g.open)
	if err := <-removed; err != nil {
		t.Fatal(err)
	}
	m.stop()
	m.log, m.state = log, state
	m.start()
	if m.store.Replica(base.DefaultRange) != nil {
		t.Error("the removed range is back")
	}
	m.wants("z", "2")
}

// The new range cannot elect a leader without the vote of the replica that has no state, so any
// other replica sends it a snapshot.
func TestASplitWithinASnapshotAndNoLeader(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 3, func(o *Options) { o.KeepEntries = 8 })
	c.found()
	c.put("z", "1")
	late := c.leaveBehind(func() {
		c.split("m", 10)
		for range 60 {
			c.put("b", "1")
		}
	})
	left := c.leader(base.DefaultRange) // its log does not hold the split any more
	for _, m := range c.members {
		if m != left && m != late {
			m.stop()
		}
	}
	poll.True(t, "the end of the new range's leader", func() bool { return !left.store.Replica(10).Serving })
	c.isolate(late.id, false)
	late.wants("z", "1")
	c.put("z", "2")
	late.wants("z", "2")
}

// A write that loses a race with a split is redirected to the new range. That range accepts it
// immediately, although its leader has not been elected yet.
func TestAWriteFollowsASplit(t *testing.T) {
	c := newCluster(t, 3, nil)
	c.found()
	c.put("z", "0")
	c.split("a", 10) // raises the feature level, which the next splits need not wait for
	for i := range 10 {
		right := base.RangeID(11 + i)
		d := c.owner("z")
		s := c.leader(d.Range).store
		at := string(rune('b' + i))
		split, err := command.Encode(command.Header{Kind: command.KindSplit, SpanEpoch: d.SpanEpoch},
			&command.Split{Key: key(at), Right: right, ConfigEpoch: d.ConfigEpoch})
		if err != nil {
			t.Fatal(err)
		}
		written := make(chan error, 1)
		s.Propose(0, d.Range, split, s.Clock().Mono().Add(patience), func(command.Result, error) {})
		s.Propose(0, d.Range, putAt(t, d.SpanEpoch, "z", at), s.Clock().Mono().Add(patience),
			func(res command.Result, err error) {
				err = res.Outcome(err)
				if fault.KindOf(err) != fault.WrongRange || len(fault.As(err).Routes) != 2 ||
					fault.As(err).Routes[1].Range != right {
					written <- fmt.Errorf("a write behind the split was answered: %w", err)
					return
				}
				routes := fault.As(err).Routes
				s.Propose(0, right, putAt(t, routes[1].SpanEpoch, "z", at), s.Clock().Mono().Add(patience),
					func(res command.Result, err error) {
						written <- res.Outcome(err)
					})
			})
		if err := <-written; err != nil {
			t.Fatalf("split %d: %v", i, err)
		}
	}
}
