package store

import (
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/fault"
	"github.com/almanacdb/almanac/internal/statemachine/allocator"
	"github.com/almanacdb/almanac/internal/statemachine/command"
	"github.com/almanacdb/almanac/internal/statemachine/mvcc"
	"github.com/almanacdb/almanac/internal/test/poll"
)

func disk(free uint64) allocator.Capacity {
	return allocator.Capacity{DiskTotal: 1 << 30, DiskFree: free}
} // 64 MiB are kept

func TestLeaderWithoutSpaceTakesNoNewData(t *testing.T) {
	c := newCluster(t, 3, nil)
	c.found()
	c.put("a", "1")
	leader := c.leader(base.DefaultRange)
	leader.store.Disk().Set(disk(63 << 20))
	_, err := leader.propose("b", "1", time.Second)
	if f := fault.As(err); f == nil || f.Kind != fault.DiskFull || f.Remedy == "" {
		t.Errorf("a put: %v", err)
	}
	for _, m := range c.members {
		m.wants("a", "1")
		if _, err := m.propose("b", "1", time.Second); m != leader && fault.KindOf(err) != fault.NotLeader {
			t.Errorf("a put at a follower: %v", err)
		}
	}
	clear := &mvcc.Txn{Then: []mvcc.Op{{Kind: mvcc.OpDelete, Span: base.PointSpan(key("a"))}}}
	env, err := command.Encode(command.Header{Kind: command.KindTxn, SpanEpoch: 1}, clear)
	if err != nil {
		t.Fatal(err)
	}
	res, err := await(t, func(done func(command.Result, error)) {
		leader.store.Propose(0, base.DefaultRange, env, 0, done)
	})
	if err != nil || res.Rejection != nil {
		t.Errorf("a delete: %+v, %v", res, err)
	}
	leader.store.Disk().Set(disk(64 << 20))
	c.put("b", "2")
	leader.wants("b", "2")
}

// A heartbeat response can describe a state that the node has already left.
func TestLeaderIgnoresOutdatedReportsAboutItself(t *testing.T) {
	c := newCluster(t, 3, nil)
	c.found()
	c.put("a", "1")
	leader := c.leader(base.DefaultRange)
	self := leader.store.Node()
	second := self%3 + 1
	third := second%3 + 1
	for _, step := range []struct {
		report   Cluster
		rejected bool
	}{
		{Cluster{LowDisk: []base.NodeID{self, second}}, false},
		{Cluster{LowDisk: []base.NodeID{second}, Silent: []base.NodeID{self}}, false},
		{Cluster{LowDisk: []base.NodeID{second, third}}, true},
		{Cluster{LowDisk: []base.NodeID{second}, Silent: []base.NodeID{third}}, true},
	} {
		leader.store.Learn(step.report)
		err := leader.store.noRoom(base.DefaultRange)
		if rejected := err != nil; rejected != step.rejected {
			t.Errorf("after the report %+v, node %d answers new data with %v", step.report, self, err)
		}
	}
}

// After a change of protocol, the first replica campaigns and queues the writes that it receives.
// It must reject them when it has won the election.
func TestCandidateWithoutSpaceTakesNoNewData(t *testing.T) {
	t.Parallel()
	c := newChain(t)
	c.write(false)
	c.put("a", "1")
	c.seal(base.ProtocolRaft, c.members...)
	candidate := c.members[0]
	candidate.store.Disk().Set(disk(63 << 20))
	c.succeed(base.ProtocolRaft, c.members...)
	poll.True(t, "the rejection of a put", func() bool {
		_, err := candidate.propose("b", "1", patience)
		if err == nil {
			t.Fatal("the put was accepted")
		}
		return fault.KindOf(err) == fault.DiskFull
	})
}

// A follower whose disk is almost full stops accepting entries, and catches up when it has space.
func TestFollowerWithoutSpaceStopsReplicating(t *testing.T) {
	c := newCluster(t, 3, nil)
	c.found()
	c.put("a", "1")
	leader := c.leader(base.DefaultRange)
	var follower *member
	for _, m := range c.members {
		if m != leader {
			follower = m
		}
	}
	follower.wants("a", "1")
	follower.store.Disk().Set(disk(31 << 20))
	last := follower.store.Replica(base.DefaultRange).Last
	for range 20 {
		c.put("a", "2")
	}
	if now := follower.store.Replica(base.DefaultRange).Last; now != last {
		t.Errorf("the log grew from %d to %d", last, now)
	}
	if !follower.store.Disk().Full(base.DefaultRange) || follower.store.Disk().Full(base.SystemRange) {
		t.Error("it does not say that it stands still")
	}
	follower.store.Disk().Set(disk(1 << 29))
	follower.wants("a", "2")
}
