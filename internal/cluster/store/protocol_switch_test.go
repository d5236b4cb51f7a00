package store

import (
	"fmt"
	"sync/atomic"
	"testing"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/disk/engine"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
	"github.com/almanacdb/almanac/internal/test/poll"
)

// seal ends the log of the default range, and waits until the members report that they have durably
// applied the seal.
func (c *chained) seal(to base.Protocol, members ...*member) {
	c.t.Helper()
	seal := func(m *member) error {
		d := m.store.Replica(base.DefaultRange).Descriptor
		s := replication.Seal{To: to, SpanEpoch: d.SpanEpoch, ConfigEpoch: d.ConfigEpoch}
		_, err := await(c.t, func(done func([]byte, error)) {
			m.peers.Call(m.id, wire.MethodSeal, base.DefaultRange, s.Append(nil), patience, done)
		})
		return err
	}
	poll.True(c.t, "the end of the log", func() bool {
		for _, m := range c.members {
			if m.store != nil && m.store.Replica(base.DefaultRange).Serving && seal(m) == nil {
				return true
			}
		}
		return false
	})
	for _, m := range members {
		poll.True(c.t, fmt.Sprintf("node %d at the end", m.id), func() bool {
			return m.store.Replica(base.DefaultRange).Next == to
		})
	}
}

// succeed writes the record with which the range goes on by another protocol.
func (c *chained) succeed(to base.Protocol, members ...*member) {
	c.t.Helper()
	next := *members[0].store.Replica(base.DefaultRange).Descriptor
	epoch, role := next.ConfigEpoch, base.RoleVoter
	next.Replicas = nil
	if to == base.ProtocolChain {
		role = base.RoleServing
	}
	for _, m := range members {
		v := m.store.Replica(base.DefaultRange)
		epoch = max(epoch, v.Term, v.Place.Epoch)
		next.Replicas = append(next.Replicas, base.ReplicaDescriptor{Node: m.id, Replica: v.Replica, Role: role})
	}
	next.Protocol, next.ConfigEpoch, next.Term = to, epoch+1, 0
	if to == base.ProtocolChain {
		next.Term = next.ConfigEpoch
	}
	c.record = next
	for _, m := range members {
		c.tell(m)
	}
}

func (c *chained) tell(m *member) {
	c.t.Helper()
	if err := m.store.CreateReplica(c.record, base.MaxTimestamp); err != nil {
		c.t.Fatal(err)
	}
}

// A range switches to the other protocol and back without losing data.
func TestARangeChangesItsProtocol(t *testing.T) {
	c := newChain(t)
	c.put("a", "0")
	for i, to := range []base.Protocol{base.ProtocolRaft, base.ProtocolChain, base.ProtocolRaft, base.ProtocolChain} {
		c.seal(to, c.members...)
		c.succeed(to, c.members...)
		c.put("a", fmt.Sprint(i+1))
		if d := c.members[0].store.Replica(base.DefaultRange).Descriptor; d.Protocol != to {
			t.Errorf("the range replicates by %v, not %v", d.Protocol, to)
		}
	}
	c.wantEverywhere("a", "4")
}

// A node may lose power at any step of a protocol switch. After the restart it remembers what it
// had reported, and completes the switch.
func TestAChangeOfProtocolSurvivesPowerCuts(t *testing.T) {
	t.Parallel()
	for _, to := range []base.Protocol{base.ProtocolRaft, base.ProtocolChain} {
		t.Run(to.String(), func(t *testing.T) {
			c := newChain(t)
			c.put("a", "1")
			if to == base.ProtocolChain {
				c.seal(base.ProtocolRaft, c.members...)
				c.succeed(base.ProtocolRaft, c.members...)
				c.put("a", "2")
			}
			c.seal(to, c.members...)
			for _, m := range c.members {
				m.crash()
				m.start()
				if v := m.store.Replica(base.DefaultRange); v.Next != to {
					t.Errorf("node %d forgot that it reached the end: %+v", m.id, v)
				}
			}
			c.succeed(to, c.members...)
			for _, m := range c.members {
				poll.True(t, "the next life", func() bool {
					return m.store.Replica(base.DefaultRange).Descriptor.Protocol == to
				})
				m.crash()
				m.start()
				if v := m.store.Replica(base.DefaultRange); v.Descriptor.Protocol != to || v.Next != 0 {
					t.Errorf("node %d forgot that the range goes on by %v: %+v", m.id, to, v)
				}
			}
			if to == base.ProtocolChain {
				c.write(false)
			}
			c.put("a", "3")
			for _, m := range c.members {
				if got := m.latest("a", false); got != "3" {
					t.Errorf("node %d reads %q", m.id, got)
				}
			}
		})
	}
}

// fullDisk is an engine whose flushes find no space.
type fullDisk struct {
	engine.Engine
	full atomic.Bool
}

func (d *fullDisk) Flush() error {
	if d.full.Load() {
		return fault.New(fault.DiskFull, "the disk is full")
	}
	return d.Engine.Flush()
}

// A protocol switch waits for disk space, and the node keeps running.
func TestAChangeOfProtocolWaitsForSpace(t *testing.T) {
	t.Parallel()
	c, disk := newChain(t), &fullDisk{}
	m, opts := c.members[2], c.opts
	c.opts = func(o *Options) {
		opts(o)
		if o.Node == m.id {
			disk.Engine, o.Engine = o.Engine, disk
		}
	}
	m.stop()
	m.start()
	c.write(false)
	c.put("a", "1")
	disk.full.Store(true)
	c.seal(base.ProtocolRaft, c.members[0], c.members[1])
	if m.store.Replica(base.DefaultRange).Next != 0 {
		t.Error("a node says that it has reached the end of the log for good, and has not saved that")
	}
	disk.full.Store(false)
	poll.True(t, "the end of the log on the last node", func() bool {
		return m.store.Replica(base.DefaultRange).Next != 0
	})
}
