package store

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/network/wire"
	"github.com/almanacdb/almanac/internal/statemachine/replication"
	"github.com/almanacdb/almanac/internal/test/poll"
)

// changeMembers has the leader of a range change its members, and waits until that is done.
func (c *cluster) changeMembers(r base.RangeID, to func([]base.ReplicaDescriptor) []base.ReplicaDescriptor) {
	c.t.Helper()
	poll.True(c.t, "a change of members", func() bool {
		l := c.leader(r)
		d := l.store.Replica(r).Descriptor
		change := replication.Change{Epoch: d.ConfigEpoch, Members: to(slices.Clone(d.Replicas))}
		answer := make(chan error, 1)
		l.peers.Call(l.id, wire.MethodChangeMembers, r, change.Append(nil), time.Second, func(_ []byte, err error) {
			answer <- err
		})
		return <-answer == nil
	})
}

// An empty node gets a replica that replaces another one. Afterwards the range depends only on its
// current nodes.
func TestAReplicaMoves(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 4, nil)
	c.create(descriptor(base.SystemRange, base.SystemKeyspace, 1, 2, 3, 4))
	c.create(descriptor(base.DefaultRange, base.DefaultKeyspace, 1, 2, 3))
	for i := range 20 {
		c.put(fmt.Sprintf("k%02d", i), "before")
	}
	learner := base.ReplicaDescriptor{Node: 4, Replica: 4, Role: base.RoleLearner}
	c.changeMembers(base.DefaultRange, func(list []base.ReplicaDescriptor) []base.ReplicaDescriptor {
		return append(list, learner)
	})
	poll.True(t, "the learner's state", func() bool {
		v := c.members[3].store.Replica(base.DefaultRange)
		return v != nil && v.Applied.Index >= c.leader(base.DefaultRange).store.Replica(base.DefaultRange).Commit
	})
	c.changeMembers(base.DefaultRange, func(list []base.ReplicaDescriptor) []base.ReplicaDescriptor {
		list[0].Role, list[3].Role = base.RoleOutgoing, base.RoleIncoming
		return list
	})
	// a store keeps its replica until then (R8)
	poll.True(t, "the end of the joint configuration at all members", func() bool {
		return !slices.ContainsFunc(c.members[1:], func(m *member) bool {
			d := m.store.Replica(base.DefaultRange).Descriptor
			return d.ConfigEpoch != 4 || len(d.Replicas) != 3
		})
	})
	if err := c.members[0].store.RemoveReplica(base.DefaultRange, 1); err != nil {
		t.Fatal(err)
	}
	c.members[1].stop()
	c.put("k00", "after")
	c.members[3].wants("k00", "after")
	c.members[3].wants("k19", "before")
}
