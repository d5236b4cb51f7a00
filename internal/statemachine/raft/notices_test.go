package raft

import (
	"fmt"
	"testing"
	"time"

	"github.com/almanacdb/almanac/internal/statemachine/replication"
)

// Followers learn of a commit with the next append, after a short delay, or immediately if a
// request is waiting for them.
func TestFollowersAreNotifiedOfCommits(t *testing.T) {
	c := quiet(t, 3)
	l := c.elect(1)
	c.run(2 * maxNoticeDelay)
	behind := func() int { return int(l.applied - c.peer(2).applied) }
	write := func() {
		_, _ = c.propose(l, fmt.Sprint(l.applied))
		for range 5 {
			c.step()
		}
	}
	write()
	if n := behind(); n != 1 {
		t.Fatalf("a follower is %d entries behind after one write", n)
	}
	write()
	if n := behind(); n != 1 {
		t.Fatalf("a follower is %d entries behind after another write", n)
	}
	c.run(2 * maxNoticeDelay)
	if n := behind(); n != 0 {
		t.Fatalf("a follower is still %d entries behind after %v", n, 2*maxNoticeDelay)
	}
	write()
	l.machine.Notice(c.clock(l), replication.Awaited{Index: l.applied + 1})
	c.run(3 * time.Millisecond)
	if n := behind(); n != 0 {
		t.Fatalf("a follower for which somebody waits is %d entries behind", n)
	}
	write()
	if n := behind(); n != 0 {
		t.Fatalf("a follower for which somebody waits is %d entries behind after a write", n)
	}
}
