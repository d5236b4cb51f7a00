package raft

import (
	"fmt"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/core/base"
	"github.com/almanacdb/almanac/internal/core/clock"
)

// busyFlow is the replication.Flow of a node. While `othersMove` is set, the node's other ranges
// receive acknowledgements.
type busyFlow struct {
	acks       map[base.NodeID]clock.Mono
	othersMove bool
}

func (f *busyFlow) NoteAck(from base.NodeID, now clock.Mono) { f.acks[from] = now }

func (f *busyFlow) Moving(to base.NodeID, now clock.Mono) bool {
	at, ok := f.acks[to]
	return f.othersMove || (ok && now.Sub(at) < 20*testTick)
}

// backlogged returns a group whose leader's messages are delayed from now on, unless they are
// urgent.
func backlogged(t *testing.T, backlog time.Duration, othersMove bool) (c *cluster, leader *peer) {
	c = newCluster(t, 1, 3)
	c.options = func(o *Options) {
		o.Flow = &busyFlow{acks: make(map[base.NodeID]clock.Mono), othersMove: othersMove && o.Replica == 1}
	}
	leader = c.startAll().elect(1)
	c.backlog = map[base.ReplicaID]time.Duration{leader.id: backlog}
	return c, leader
}

func TestLeaderOutlastsBacklogOfEntries(t *testing.T) {
	c, leader := backlogged(t, 100*testTick, true)
	term := leader.machine.Status().Term
	for i := range 30 {
		if _, err := c.propose(leader, fmt.Sprint(i)); err != nil {
			t.Fatal(err)
		}
		c.run(10 * testTick)
	}
	if st := leader.machine.Status(); st.Term != term || st.Commit < st.LastIndex-11 || !leader.machine.leased() {
		t.Errorf("the leader of term %d has the status %+v", term, st)
	}
}

func TestLeaderWhoseEntriesStallIsReplaced(t *testing.T) {
	c, leader := backlogged(t, time.Hour, false)
	if _, err := c.propose(leader, "stalled"); err != nil {
		t.Fatal(err)
	}
	c.run(70 * testTick)
	next := c.leader()
	if next == nil || next == leader {
		t.Fatalf("the old leader has the status %+v", leader.machine.Status())
	}
	mark, err := c.propose(next, "x")
	if c.run(testTick); err != nil || next.machine.Status().Commit < mark.Index {
		t.Errorf("the new leader has the status %+v: %v", next.machine.Status(), err)
	}
}
