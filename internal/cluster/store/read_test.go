package store

import (
	"sync/atomic"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/cluster/replica"
	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/disk/engine"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/storage"
	"github.com/almanacdb/almanac/internal/test/poll"
)

// interrupted lets something happen in the middle of a read.
type interrupted struct {
	engine.Engine
	meanwhile func()
}

// NewIter implements storage.Reader.
func (e interrupted) NewIter(lower, upper []byte) (storage.Iterator, error) {
	e.meanwhile()
	return e.Engine.NewIter(lower, upper)
}

// K8, R2: a read fails if, while it runs, the GC threshold passes its timestamp or the range is
// split or destroyed.
func TestReadFailsAfterConcurrentGCSplitOrRemoval(t *testing.T) {
	c := newCluster(t, 1, nil)
	c.found()
	first := c.put("a", "1")
	second := c.put("a", "2")
	s := c.leader(base.DefaultRange).store
	read := func(meanwhile func()) error {
		inner := s.opts.Engine
		defer func() { s.opts.Engine = inner }()
		s.opts.Engine = interrupted{inner, meanwhile}
		_, err := s.ReadLocal(nil, base.DefaultRange, []wire.Read{{Span: base.PointSpan(key("a"))}}, first)
		return err
	}
	if err := read(func() {}); err != nil {
		t.Fatal(err)
	}
	err := read(func() {
		body := &command.SetGCThreshold{Span: keys.KeyspaceSpan(base.DefaultKeyspace), GCThreshold: second}
		env, err := command.Encode(command.Header{Kind: command.KindSetGCThreshold, SpanEpoch: 1}, body)
		if err != nil {
			t.Fatal(err)
		}
		res, err := await(t, func(done func(command.Result, error)) {
			s.Propose(0, base.DefaultRange, env, s.opts.Clock.Mono().Add(10*time.Second), done)
		})
		if err != nil || res.Rejection != nil {
			t.Fatalf("%v, %v", err, res.Rejection)
		}
	})
	if fault.KindOf(err) != fault.Compacted {
		t.Errorf("the horizon passed the read: %v", err)
	}
	first = second
	var splitting atomic.Bool // the split reads through the same engine
	err = read(func() {
		if !splitting.Swap(true) {
			c.split("m", 10)
		}
	})
	if fault.KindOf(err) != fault.WrongRange {
		t.Errorf("the range was split: %v", err)
	}
	rep := s.spans.get(base.DefaultRange)
	err = read(func() { s.spans.remove(base.DefaultRange) })
	s.spans.add(rep)
	if fault.KindOf(err) != fault.RangeNotFound {
		t.Errorf("the range was destroyed: %v", err)
	}
}

// A follower serves bounded-staleness reads locally if it was up to date recently enough.
func TestBoundedReadIsServedLocallyWhileFresh(t *testing.T) {
	c := newCluster(t, 3, nil)
	c.found()
	c.put("a", "1")
	leader := c.leader(base.DefaultRange)
	m := c.members[0]
	if m == leader {
		m = c.members[1]
	}
	path := func(age time.Duration) wire.ReadPath {
		return m.store.Replica(base.DefaultRange).LocalPath(m.Mono,
			&wire.ReadRequest{Newest: true, Age: age, Reads: []wire.Read{{Span: base.PointSpan(key("a"))}}})
	}
	if path(time.Hour) != 0 {
		t.Error("a follower serves a read although it never asked what is committed")
	}
	poll.True(t, "a barrier", func() bool {
		_, err := await(t, func(done func(base.Timestamp, error)) {
			m.store.AwaitReadIndex(base.DefaultRange, leader.id,
				replica.ReadIndex{Newest: true, Until: m.Mono().Add(patience)}, done)
		})
		return err == nil
	})
	if path(time.Hour) != wire.PathLocal || path(0) != 0 {
		t.Errorf("after a barrier: %d, and %d if nothing may be missing", path(time.Hour), path(0))
	}
	m.asleep.Add(int64(time.Hour))
	if path(time.Hour) != 0 {
		t.Error("a read is more than an hour old")
	}
}
