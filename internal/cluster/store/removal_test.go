package store

import (
	"errors"
	"fmt"
	"sync"
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/core/keys"
	"github.com/almanacdb/almanac/internal/disk/engine"
	"github.com/almanacdb/almanac/internal/disk/logstore"
	"github.com/almanacdb/almanac/internal/test/memengine"
	"github.com/almanacdb/almanac/internal/test/poll"
	"github.com/almanacdb/almanac/internal/test/tier"
)

// powerCut copies what is on a node's disks at one of their steps: before or after a write, a sync
// or a flush of either store.
type powerCut struct {
	m       *member
	survive func(int) int // see memengine.Engine.Crash

	mu         sync.Mutex
	left       int // steps until the cut; 0: there is none
	log, state *memengine.Engine
}

func (p *powerCut) step() {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.left == 0 {
		return
	}
	if p.left--; p.left == 0 {
		p.m.unplug()
		p.log, p.state = p.m.log.CrashClone(p.survive), p.m.state.CrashClone(nil)
	}
}

// during arms the cut for a step of act. It returns false if act has fewer steps. Else the node
// starts again with what was on its disks.
func (p *powerCut) during(step int, act func() error) bool {
	p.mu.Lock()
	p.left = step
	p.mu.Unlock()
	if err := act(); err != nil {
		p.m.c.t.Fatal(err)
	}
	p.mu.Lock()
	p.left = 0
	log, state := p.log, p.state
	p.mu.Unlock()
	if log == nil {
		return false
	}
	p.m.stop()
	p.m.log, p.m.state = log, state
	p.m.start()
	return true
}

// steppedEngine tells of each step.
type steppedEngine struct {
	engine.Engine
	step func()
}

func (e steppedEngine) Flush() error {
	e.step()
	defer e.step()
	return e.Engine.Flush()
}

func (e steppedEngine) NewBatch(indexed bool) engine.Batch {
	return steppedBatch{e.Engine.NewBatch(indexed), e.step}
}

type steppedBatch struct {
	engine.Batch
	step func()
}

func (b steppedBatch) Commit(sync bool) error {
	b.step()
	defer b.step()
	return b.Batch.Commit(sync)
}

// cuts makes the last node's disks ready for a power cut.
func (c *cluster) cuts(survive func(int) int) *powerCut {
	m, opts := c.members[len(c.members)-1], c.opts
	p := &powerCut{m: m, survive: survive}
	m.stop()
	c.opts = func(o *Options) {
		if opts != nil {
			opts(o)
		}
		if o.Node == m.id {
			logs, err := logstore.Open(steppedEngine{m.log, p.step})
			if err != nil {
				c.t.Fatal(err)
			}
			o.Log, o.Engine = logs, steppedEngine{m.state, p.step}
		}
	}
	m.start()
	return p
}

// removes returns a function that removes the node's replica of a range, as soon as that may be.
func (m *member) removes(r base.RangeID) func() error {
	return func() (err error) {
		poll.True(m.c.t, "a removal", func() bool {
			err = m.store.RemoveReplica(r, base.ReplicaID(m.id))
			return fault.KindOf(err) != fault.Busy
		})
		return err
	}
}

// leavesNothing checks that a node has neither a log nor data of the default range.
func (m *member) leavesNothing() {
	t := m.c.t
	t.Helper()
	if m.store.Replica(base.DefaultRange) != nil {
		t.Error("the removed replica is here")
	}
	if m.store.opts.Log.Log(base.DefaultRange).Exists() {
		t.Error("its log is left")
	}
	lower, upper := keys.FamilySpan(keys.FamilyVersion, base.Span{Start: key(""), End: key("m")})
	if n, err := m.state.DiskUsage(lower, upper); n != 0 || err != nil {
		t.Errorf("%d bytes of it are left, %v", n, err)
	}
}

// A node loses power at any step of a removal. Recovery either finds the replica intact or finishes
// the removal, and the range that was split off keeps all its keys.
func TestAPowerCutAtAnyStepOfARemoval(t *testing.T) {
	tier.Long(t)
	none, all := func(int) int { return 0 }, func(n int) int { return n }
	for _, x := range []struct {
		name    string
		nodes   int
		chain   bool
		survive func(int) int // unsynced writes of the log
	}{
		{"one node", 1, false, none},
		{"one node, whose last writes survive", 1, false, all},
		{"three nodes", 3, false, none},
		{"a chain", 3, true, none},
	} {
		t.Run(x.name, func(t *testing.T) {
			for step, more := 1, true; more && !t.Failed(); step++ {
				t.Run(fmt.Sprint("step ", step), func(t *testing.T) {
					if x.chain {
						more = chainRemoval(t, step, x.survive)
					} else {
						more = removal(t, x.nodes, step, x.survive)
					}
					if !more && step < 7 {
						t.Errorf("a removal has only %d steps", step-1)
					}
				})
			}
		})
	}
}

func removal(t *testing.T, nodes, step int, survive func(int) int) (cut bool) {
	c := newCluster(t, nodes, nil)
	p := c.cuts(survive)
	c.found()
	c.put("a", "1")
	c.put("z", "1")
	c.split("m", 10)
	c.put("z", "2")
	p.m.wants("z", "2")
	remove := p.m.removes(base.DefaultRange)
	if cut = p.during(step, remove); cut {
		if p.m.store.Replica(base.DefaultRange) != nil {
			p.m.wants("a", "1")
		}
		if err := remove(); err != nil {
			t.Fatal(err)
		}
	}
	p.m.leavesNothing()
	p.m.wants("z", "2")
	p.m.crash()
	p.m.start()
	p.m.leavesNothing()
	p.m.wants("z", "2")
	return cut
}

func chainRemoval(t *testing.T, step int, survive func(int) int) (cut bool) {
	c := newChain(t)
	p := c.cuts(survive)
	c.write(false)
	c.put("a", "1")
	c.put("z", "1")
	c.split("m", 10)
	c.put("z", "2")
	c.wantEverywhere("z", "2")
	c.put("a", "2") // so that the last node remembers that the split is committed
	c.record = c.owner("a")
	c.write(true, base.RoleServing, base.RoleServing, base.RoleOut)
	remove := p.m.removes(base.DefaultRange)
	if cut = p.during(step, remove); cut {
		if err := remove(); err != nil {
			t.Fatal(err)
		}
	}
	p.m.leavesNothing()
	c.record = c.owner("z")
	c.write(false)
	c.wantEverywhere("z", "2")
	return cut
}

// An earlier release deleted a replica's state first, and could leave behind its log, which has the
// span from before a split.
func TestRecoveryIgnoresLogOfRemovedReplica(t *testing.T) {
	c := newCluster(t, 1, nil)
	c.found()
	c.put("z", "1")
	c.split("m", 10)
	c.put("z", "2")
	m := c.members[0]
	if err := errors.Join(erase(m.store.opts.Engine, m.store.Replica(base.DefaultRange).Descriptor),
		m.state.Flush()); err != nil {
		t.Fatal(err)
	}
	b := m.store.opts.Log.NewBatch()
	b.SetTombstone(logstore.Tombstone{Range: base.DefaultRange, Replica: 1})
	if err := b.Commit(true); err != nil {
		t.Fatal(err)
	}
	m.crash()
	m.start()
	m.leavesNothing()
	m.wants("z", "2")
}

// A crash may lose the most recently applied entries. A replica that still has to replay a split
// must not be removed, because its span includes the new range's keys until then.
func TestARemovalWaitsForTheReplayOfASplit(t *testing.T) {
	c := newCluster(t, 1, nil)
	c.found()
	c.put("z", "1")
	if err := c.members[0].state.Flush(); err != nil {
		t.Fatal(err)
	}
	c.split("m", 10)
	c.put("z", "2")
	// Placement removes only what has left its range. With a change of members, a node saves what
	// is committed.
	c.changeMembers(base.DefaultRange, func(list []base.ReplicaDescriptor) []base.ReplicaDescriptor {
		return append(list, base.ReplicaDescriptor{Node: 2, Replica: 2, Role: base.RoleLearner})
	})
	m := c.members[0]
	m.crash()
	if err := m.open(); err != nil {
		t.Fatal(err)
	}
	if err := m.store.RemoveReplica(base.DefaultRange, 1); fault.KindOf(err) != fault.Busy {
		t.Errorf("removed before it was split again: %v", err)
	}
	m.run()
	if err := m.removes(base.DefaultRange)(); err != nil {
		t.Fatal(err)
	}
	m.leavesNothing()
	m.wants("z", "2")
}
