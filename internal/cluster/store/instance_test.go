package store

import (
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/disk/logstore"
	"github.com/almanacdb/almanac/internal/test/memengine"
	"github.com/almanacdb/almanac/internal/test/poll"
)

// loseDisks stops a node, which comes back with empty disks, as another instance.
func (m *member) loseDisks() {
	m.c.t.Helper()
	m.crash()
	m.log, m.state = memengine.New(memengine.Options{WAL: true}), memengine.New(memengine.Options{})
	m.instance++
}

// A node that has lost its disks never recreates its former replicas, because they would have
// forgotten their votes and acknowledgements. Each range removes the lost replica and creates a new
// one on the node.
func TestALostReplicaIsReplaced(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 3, nil)
	c.found()
	c.put("a", "1")
	lost := c.members[0]
	lost.loseDisks()
	lost.start()
	old := descriptor(base.DefaultRange, base.DefaultKeyspace, c.ids()...)
	if err := lost.store.CreateReplica(old, base.MaxTimestamp); fault.KindOf(err) != fault.Invalid ||
		!strings.Contains(err.Error(), "was lost when node 1 lost its stores") {
		t.Errorf("a late order makes the lost replica again: %v", err)
	}
	c.put("a", "2")
	c.members[1].crash()
	poll.True(t, "an election that ends without a leader", func() bool {
		v := c.members[2].store.Replica(base.DefaultRange)
		return v.Leader == 0 && !v.IsLeader
	})
	if _, err := c.members[2].propose("a", "3", time.Second); err == nil ||
		lost.store.Replica(base.DefaultRange) != nil {
		t.Errorf("one replica of three and a forgetful one acknowledge a write: %v", err)
	}
	c.members[1].start()

	for _, r := range []base.RangeID{base.SystemRange, base.DefaultRange} {
		c.changeMembers(r, func(list []base.ReplicaDescriptor) []base.ReplicaDescriptor {
			list[0].Role = base.RoleOutgoing
			return list
		})
		c.changeMembers(r, func(list []base.ReplicaDescriptor) []base.ReplicaDescriptor {
			return append(list, base.ReplicaDescriptor{
				Node: 1, Instance: lost.instance, Replica: 4, Role: base.RoleLearner,
			})
		})
		poll.True(t, "a new replica", func() bool { return lost.store.Replica(r) != nil })
		c.changeMembers(r, func(list []base.ReplicaDescriptor) []base.ReplicaDescriptor {
			i := slices.IndexFunc(list, func(d base.ReplicaDescriptor) bool { return d.Node == 1 })
			list[i].Role = base.RoleIncoming
			return list
		})
		// who does not know of it still counts on the old ones
		poll.True(t, "the end of the joint configuration at all members", func() bool {
			return !slices.ContainsFunc(c.members, func(m *member) bool {
				d := m.store.Replica(r).Descriptor
				return len(d.Replicas) != 3 || slices.ContainsFunc(d.Replicas, func(m base.ReplicaDescriptor) bool {
					return m.Role != base.RoleVoter
				})
			})
		})
	}
	c.members[1].crash()
	c.put("a", "4") // it counts
	lost.wants("a", "4")
}

// The loss of only one of the two stores is reported as corruption.
func TestLostStoreIsDetected(t *testing.T) {
	for _, store := range []string{"log", "state"} {
		t.Run(store, func(t *testing.T) {
			c := newCluster(t, 1, nil)
			c.found()
			c.put("a", "1")
			m := c.members[0]
			m.stop()
			if store == "log" {
				m.log = memengine.New(memengine.Options{WAL: true})
			} else {
				m.state = memengine.New(memengine.Options{})
				logs, err := logstore.Open(m.log)
				if err != nil {
					t.Fatal(err)
				}
				b := logs.NewBatch()
				b.DeleteRange(base.SystemRange) // with the first state, which is of no use any more
				b.Reset(logs.Log(base.SystemRange), base.LogMark{Index: 50, Term: 9})
				if err := b.Commit(true); err != nil {
					t.Fatal(err)
				}
			}
			other := map[string]string{"log": "state", "state": "log"}[store]
			want := "range 1 is in the " + other + " store but missing from the " + store + " store"
			if err := m.open(); fault.KindOf(err) != fault.Corrupt || !strings.Contains(err.Error(), want) {
				t.Errorf("opened: %v", err)
			}
		})
	}
}
