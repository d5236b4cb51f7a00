package store

import (
	"fmt"
	"sync/atomic"
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/disk/engine"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// steps is an engine that stops once, before one of its next writes.
type steps struct {
	engine.Engine
	left    atomic.Int64 // writes until then; below 0: it does not stop
	reached chan struct{}
	open    chan struct{}
}

func (s *steps) write() {
	if s.left.Add(-1) == 0 {
		close(s.reached)
		<-s.open
	}
}

func (s *steps) Ingest(lower, upper []byte, names ...string) error {
	s.write()
	return s.Engine.Ingest(lower, upper, names...)
}

func (s *steps) NewBatch(indexed bool) engine.Batch {
	return &stepsBatch{s.Engine.NewBatch(indexed), s}
}

type stepsBatch struct {
	engine.Batch
	s *steps
}

func (b *stepsBatch) Commit(sync bool) error {
	b.s.write()
	return b.Batch.Commit(sync)
}

// A follower installs a snapshot that includes a split, and loses power at any step. Its old data
// beyond the range's new end may remain on disk, but the new range that owns those keys never
// exposes it.
func TestACrashWhileASnapshotShrinksARange(t *testing.T) {
	tier.Long(t)
	for step := int64(1); step <= 6; step++ {
		t.Run(fmt.Sprintf("before write %d", step), func(t *testing.T) {
			engines := make(map[base.NodeID]*steps)
			c := newCluster(t, 3, func(o *Options) {
				o.KeepEntries = 8
				s := &steps{Engine: o.Engine, reached: make(chan struct{}), open: make(chan struct{})}
				engines[o.Node], o.Engine = s, s
			})
			c.found()
			c.put("z", "1")
			late := c.leaveBehind(func() {
				c.split("m", 10)
				for range 60 {
					c.put("b", "1")
				}
			})
			// A version that the others have swept since.
			b := late.state.NewBatch(false)
			if err := b.Set(keys.AppendVersion(nil, key("swept"), 1), []byte("old")); err != nil {
				t.Fatal(err)
			}
			if err := b.Commit(false); err != nil {
				t.Fatal(err)
			}
			if err := late.state.Flush(); err != nil {
				t.Fatal(err)
			}
			s := engines[late.id]
			s.left.Store(step)
			c.isolate(late.id, false)
			<-s.reached
			c.isolate(late.id, true) // what it acknowledges from now on is not on the disk that is left
			log, state := late.log.CrashClone(nil), late.state.CrashClone(nil)
			close(s.open)
			late.stop()
			late.log, late.state = log, state
			late.start()
			c.isolate(late.id, false)
			poll.True(t, "the new range's replica", func() bool { return late.store.Replica(10) != nil })
			late.wants("z", "1")
			late.wants("swept", "")
			_, found, err := late.state.Get(keys.AppendVersion(nil, key("swept"), 1))
			if found || err != nil {
				t.Errorf("the version is still there: %v", err)
			}
		})
	}
}
