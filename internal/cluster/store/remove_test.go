package store

import (
	"encoding/binary"
	"errors"
	"sync/atomic"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/disk/engine"
	"github.com/almanacdb/almanac/internal/disk/logstore"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/test/memengine"
	"github.com/almanacdb/almanac/internal/test/poll"
)

// gate is an engine whose next commit, once it is armed, waits until it may go on.
type gate struct {
	engine.Engine
	armed   atomic.Bool
	reached chan struct{}
	open    chan struct{}
}

func (g *gate) NewBatch(indexed bool) engine.Batch { return &gatedBatch{g.Engine.NewBatch(indexed), g} }

type gatedBatch struct {
	engine.Batch
	g *gate
}

func (b *gatedBatch) Commit(sync bool) error {
	if b.g.armed.CompareAndSwap(true, false) {
		close(b.g.reached)
		<-b.g.open
	}
	return b.Batch.Commit(sync)
}

// The committer still has a log write of a replica that is being destroyed. If it ran after the
// erasure, it would recreate entries that nothing removes. Also run this with -race, because the
// worker publishes that write to the log's handle.
func TestAReplicaIsErasedAfterItsLastSave(t *testing.T) {
	g := &gate{
		Engine: memengine.New(memengine.Options{WAL: true}), reached: make(chan struct{}), open: make(chan struct{}),
	}
	c := newCluster(t, 1, func(o *Options) {
		var err error
		if o.Log, err = logstore.Open(g); err != nil {
			t.Fatal(err)
		}
	})
	c.found()
	c.put("a", "1")
	s := c.members[0].store
	g.armed.Store(true)
	write := make(chan error, 1)
	s.Propose(0, base.DefaultRange, putEnvelope(t, "a", "2"), 0, func(_ command.Result, err error) { write <- err })
	<-g.reached
	removed := make(chan error, 1)
	go func() { removed <- s.RemoveReplica(base.DefaultRange, 1) }()
	select {
	case err := <-removed:
		t.Errorf("the replica is erased while a save of it waits: %v", err)
		close(g.open)
	case <-time.After(100 * time.Millisecond): // it may wait for as long as it likes
		close(g.open)
		if err := <-removed; err != nil {
			t.Fatal(err)
		}
	}
	if err := <-write; fault.KindOf(err) != fault.UnknownOutcome {
		t.Errorf("the write that was under way was answered %v", err)
	}
	poll.True(t, "the committer at rest", func() bool { return !s.Committer().Pending() })
	prefix := binary.BigEndian.AppendUint64([]byte{3}, uint64(base.DefaultRange))
	it, err := g.NewIter(prefix, binary.BigEndian.AppendUint64([]byte{3}, uint64(base.DefaultRange)+1))
	if err != nil {
		t.Fatal(err)
	}
	defer it.Close()
	for ok := it.First(); ok; ok = it.Next() {
		t.Errorf("left in the log store: %x", it.Key())
	}
}

// Requests of placement write to the log store outside the workers. A failed fsync stops the node
// there too (S6).
func TestFailedLogSyncOutsideWorkersStopsTheNode(t *testing.T) {
	const absent = 77
	for name, request := range map[string]func(*Store) error{
		"remove": func(s *Store) error { return s.RemoveReplica(absent, 1) },
		"forget": func(s *Store) error { return s.Forget([]wire.ReplicaRemove{{Range: absent, Replica: 1}}, 100) },
		"create": func(s *Store) error { return s.CreateReplica(descriptor(absent, base.DefaultKeyspace, 1), 1) },
	} {
		t.Run(name, func(t *testing.T) {
			var failing, stopped atomic.Bool
			logs, err := logstore.Open(memengine.New(memengine.Options{WAL: true, Fail: func(op memengine.Op) error {
				if op == memengine.OpSync && failing.Load() {
					return errors.New("the disk failed")
				}
				return nil
			}}))
			if err != nil {
				t.Fatal(err)
			}
			c := newCluster(t, 1, func(o *Options) { o.Log, o.Fatal = logs, func(error) { stopped.Store(true) } })
			failing.Store(true)
			if err := request(c.members[0].store); err == nil || !stopped.Load() {
				t.Errorf("the request returned %v, and the node was stopped: %v", err, stopped.Load())
			}
		})
	}
}
